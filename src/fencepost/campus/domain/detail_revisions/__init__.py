"""The revisions of the tables in ``detail_tables``."""
