"""The objects behind both like APIs. ``assembly.py`` composes them and lists their jobs."""
