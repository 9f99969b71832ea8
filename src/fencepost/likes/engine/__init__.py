"""The objects behind both like APIs. ``assembly`` composes them, and each calls only earlier ones.

``waits`` holds all that differs between threads and asyncio. ``shards`` opens the journals, and
names the changes that a server has lost. ``source`` shares reads of SQL, and ``flushing`` runs the
flushers.

``reader`` answers statuses, from SQL if the cache cannot. ``writer`` applies changes, and ``lists``
lists likers. On an event loop, ``batching`` merges concurrent calls with ``tick_batch``.
``transactions`` keeps a call from waiting for its caller's own transaction. ``durability`` decides when
a like must be committed, if the program has not chosen.

``maintenance`` invalidates, deletes and audits, and updates Redis after the application's own
deletions.
"""
