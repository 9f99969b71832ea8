"""Likes, reactions and their counts, which are updated atomically in Redis and saved to SQL in batches."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from fencepost.likes.aio import AsyncLikes
from fencepost.likes.base import DURABILITIES, AuditReport, Backlog, Durability
from fencepost.likes.loading.progress import CacheUsage
from fencepost.likes.options import LikeOptions
from fencepost.likes.protocol.audit import Difference
from fencepost.likes.protocol.lists import Page
from fencepost.likes.protocol.state import FlushReport, LikeResult, LikeStatus
from fencepost.likes.reactions.aio import AsyncReactions
from fencepost.likes.reactions.results import ReactionDeadLetter, ReactionResult, ReactionStatus
from fencepost.likes.reactions.sync import Reactions
from fencepost.likes.store import DeadLetter, LikeStore
from fencepost.likes.sync import Likes

if TYPE_CHECKING:
    from fencepost.likes.sql.store import AsyncSqlLikes, SqlLikes

__all__ = [
    "DURABILITIES",
    "AsyncLikes",
    "AsyncReactions",
    "AsyncSqlLikes",
    "AuditReport",
    "Backlog",
    "CacheUsage",
    "DeadLetter",
    "Difference",
    "Durability",
    "FlushReport",
    "LikeOptions",
    "LikeResult",
    "LikeStatus",
    "LikeStore",
    "Likes",
    "Page",
    "ReactionDeadLetter",
    "ReactionResult",
    "ReactionStatus",
    "Reactions",
    "SqlLikes",
]


if not TYPE_CHECKING:  # A type checker would take this function to mean that every name exists.

    def __getattr__(name: str) -> Any:
        if name in ("AsyncSqlLikes", "SqlLikes"):  # SQLAlchemy is optional.
            from fencepost.likes.sql import store as sql

            return getattr(sql, name)
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
