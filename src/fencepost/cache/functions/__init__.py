"""Keys and types for the functions that ``@cached`` wraps."""
