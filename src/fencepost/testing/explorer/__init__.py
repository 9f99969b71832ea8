"""The search over interleavings and faults."""
