"""What fencepost knows about Django's database connections.

``transactions`` follows each connection's transaction for the caches. ``waiter_view`` declares what
``get_or_set`` asks about it, and ``blocking`` finds out whether it holds up another session.
``driver_calls`` lets the watchdog limit the ORM's waits.

``database`` gives relays and likes an SQLAlchemy engine for a database, and ``destination`` notices
when its address leads to another server.
"""
