"""Activities, seats and their tables."""
