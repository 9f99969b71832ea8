"""Ports, scripts, keys and codecs that all features share. This package does no network I/O.

``forks`` resets a child's state, also after a fork without Python's hooks, and ``uwsgi`` explains
why no thread may run in uWSGI's master. ``option`` declares an option with its default and range,
and ``defaults`` is the table behind ``defaults=``. ``outage`` says how a call behaves while Redis
is down. ``sql_limits`` carries a caller's time limit to SQL, and ``shutdown_limit`` keeps a silent
Redis from prolonging a drain. ``atomic`` finds a caller's Django transactions, and runs work after them.
"""
