"""What fencepost knows about Django's database connections.

``transactions`` follows each connection's transaction for the caches.

``database`` gives relays and likes an SQLAlchemy engine for a database.
"""
