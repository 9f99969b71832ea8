"""Operations that the dashboard and the command line share.

They need only a client and never import the application's code. Each is a coroutine over the client's
port, so a sync client runs it with ``run_sync``.
"""
