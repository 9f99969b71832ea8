"""SQL support shared by all features, for SQLite, PostgreSQL, MySQL and MariaDB.

Applications use ``fencepost.sql.guards`` (fencing checks and idempotency keys) and
``fencepost.sql.gate`` (the fencing check for write-behind). The other modules are internal.
"""
