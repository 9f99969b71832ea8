"""The transactions that change the application's rows.

``commits`` chooses the transactions of a flush, splits a batch that fails, and keeps the changes that a
restored or replaced Redis server still has. ``row_locks`` commits around locked rows. ``flush`` is one
such transaction, and picks a writer for its rows:

* ``postgres_single`` saves a click or a small async flush in one statement, and a whole batch too
  if the table holds nothing but likes.
* ``rows`` works for any table, also with kinds. On PostgreSQL it sends a whole batch at once, for
  likes only if ``observers`` finds nothing that could tell.

``removals`` removes the likes of items and users that are deleted.
"""
