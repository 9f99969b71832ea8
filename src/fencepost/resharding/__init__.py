"""Change the number of shards of a like cache or a write-behind cache."""

from typing import Any

from fencepost._core import validate
from fencepost._core.port import run_sync
from fencepost.cache import AsyncWriteBehind, WriteBehind
from fencepost.errors import Refused
from fencepost.likes import AsyncLikes, AsyncReactions, Likes, Reactions
from fencepost.likes.base import LikesBase
from fencepost.resharding import protocol
from fencepost.resharding.protocol import LikeJournal, WriteJournal

__all__ = ["reshard", "reshard_async"]


def reshard(target: Likes | Reactions | WriteBehind[Any], shards: int) -> None:
    """Change the number of shards of a drained like cache, reaction cache or write-behind cache.

    Afterwards, create the cache with the new number. Objects with the old number, in any process,
    raise ``ConfigMismatch``. Cached entries are dropped and dead letters are kept. For write-behind
    the call takes 11 seconds, in which readers notice the change. Run one change at a time.

    Args:
        target: The cache or the writer, created with the old or the new number.
        shards: The new number, from 1 to 999.

    Raises:
        Refused: Changes are pending, or the store or gate is a custom one. Nothing was changed.
        ConfigMismatch: An interrupted change to another number must be finished first.
        Unavailable: The change was interrupted. Writes may fail until you repeat the call.
        OutcomeUnknown: A reply was lost. Repeat the call.
    """
    if not isinstance(target, Likes | Reactions | WriteBehind):
        raise Refused(f"expected Likes, Reactions or WriteBehind, got {type(target).__name__}")
    run_sync(_change(target, shards))


async def reshard_async(
    target: AsyncLikes | AsyncReactions | AsyncWriteBehind[Any], shards: int
) -> None:
    """Change the number of shards of a drained like cache, reaction cache or write-behind cache.

    Afterwards, create the cache with the new number. Objects with the old number, in any process,
    raise ``ConfigMismatch``. Cached entries are dropped and dead letters are kept. For write-behind
    the call takes 11 seconds, in which readers notice the change. Run one change at a time.

    Args:
        target: The cache or the writer, created with the old or the new number.
        shards: The new number, from 1 to 999.

    Raises:
        Refused: Changes are pending, or the store or gate is a custom one. Nothing was changed.
        ConfigMismatch: An interrupted change to another number must be finished first.
        Unavailable: The change was interrupted. Writes may fail until you repeat the call.
        OutcomeUnknown: A reply was lost. Repeat the call.
    """
    if not isinstance(target, AsyncLikes | AsyncReactions | AsyncWriteBehind):
        raise Refused(
            f"expected AsyncLikes, AsyncReactions or AsyncWriteBehind, got {type(target).__name__}"
        )
    await _change(target, shards)


async def _change(target: Any, shards: int) -> None:
    validate.integer("shards", shards, 1, protocol.MAX_SHARDS)
    io, first, owner = target._io, target._shards[0], target._owner  # noqa: SLF001
    is_likes = isinstance(target, LikesBase)
    journal = LikeJournal(first, target.namespace) if is_likes else WriteJournal(first)
    await protocol.change(io, journal, owner, shards)
