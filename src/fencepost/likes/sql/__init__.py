"""The SQLAlchemy implementation of ``LikeStore``.

``store`` has the public classes, and runs each of their methods as one transaction. Each folder imports
only those after it:

* ``writing`` saves changes, and removes the likes of deleted items and users.
* ``checks`` audits counts, and examines privileges and indexes.
* ``reading`` answers misses, loads and lists.
* ``batches`` passes many rows to PostgreSQL or SQLite in one statement.
* ``schema`` defines fencepost's own tables, and keeps their rows.
* ``mapping`` describes the application's tables.
"""
