"""Use the application's connections, although its pool can be full and its database can hang.

``engines`` borrows an engine, and lends a connection while requests hold the whole pool.
``watchdog`` reports and ends the waits for an unresponsive database. ``connecting`` shows it each
call, and limits the wait for a new connection. The caller's time limit arrives through
``fencepost._core.sql_limits``.
"""
