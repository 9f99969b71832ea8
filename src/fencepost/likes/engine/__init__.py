"""The objects behind both like APIs. ``assembly.py`` composes them and lists their jobs.

``waits`` holds all that differs between threads and asyncio. ``transactions`` keeps a call from
waiting for its caller's own transaction, and ``deletions`` updates Redis after the application's
commit.
"""
