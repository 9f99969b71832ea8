"""The Django application of the events."""
