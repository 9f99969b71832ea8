"""The revisions of the table in ``end_tables``."""
