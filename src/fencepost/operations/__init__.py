"""Operations that the dashboard, the command line and ``doctor`` share.

They need only a client and never import the application's code. Each is a coroutine over the client's
port, so a sync client runs it with ``run_sync``.

``discovery`` finds what a namespace holds, and ``queues``, ``locks`` and ``journals`` read its
state. ``journals`` also replays and discards dead letters. ``cache`` finds, explains and invalidates
entries. ``jobs`` reads or retries one job, and finds the errors that a queue's jobs have in common.
``chains`` reads the steps of a chain. ``outbox`` explains undelivered rows. ``text`` formats the
results, and ``root_path`` serves a page under a proxy's prefix.
"""
