"""The migrations of the table of schedules. A released migration never changes."""
