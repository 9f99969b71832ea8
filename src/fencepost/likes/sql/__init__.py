"""The SQLAlchemy implementation of ``LikeStore``."""

from fencepost.likes.sql.store import AsyncSqlLikes, SqlLikes

__all__ = ["AsyncSqlLikes", "SqlLikes"]
