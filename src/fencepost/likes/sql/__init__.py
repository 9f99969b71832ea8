"""The SQLAlchemy implementation of ``LikeStore``.

``tables`` defines which rows are likes. ``row_locks`` commits around locked rows. ``removals``
removes likes in the transaction that deletes their item or user.
"""

from fencepost.likes.sql.store import AsyncSqlLikes, SqlLikes

__all__ = ["AsyncSqlLikes", "SqlLikes"]
