"""Shares a journal with the processes of releases up to 0.5, until the upgrade is finished.

Those processes cache an item in a hash, and never update a head or a bucket. A journal that they have
used therefore has *format 1*, in which nothing else is cached:

* A like keeps the item's count in that hash, and writes its user's field as those processes do. Both
  generations revoke the same tokens. An item that is busy in one thus never starves the other.
* A read takes the count from the hash, and the user's state from the journal or from SQL.

``switch_format`` starts an epoch in *format 2*. Earlier releases refuse to open such a shard, and their
scripts fail at the old epoch, so none of their changes can go unnoticed. A new journal starts in format
2. The journal's entries and its dead letters are the same in both formats.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

from fencepost._core.port import Port
from fencepost._core.script import Call
from fencepost.journal.advice import like_command
from fencepost.journal.protocol import ShardEpoch, retries_exhausted
from fencepost.likes.protocol.lifecycle import invalidate_all
from fencepost.likes.protocol.shard import Shard, Shards


def unfinished(name: str) -> str:
    """Return the message for a like cache whose journal has format 1."""
    return (
        "reads use SQL, because processes of release 0.5 or earlier may share this journal (format 1). "
        f"Once they have stopped, call finish_upgrade() or run {like_command('finish-upgrade', name)}"
    )


def old_count(shard: Shard, known: ShardEpoch, item: str) -> Call[int | None]:
    """Return the call that reads an item's count in format 1."""

    def parse(reply: list[Any]) -> int | None:
        stamp, count = reply
        valid = count is not None and stamp in (known.epoch.encode(), f"{known.epoch}p".encode())
        return int(count) if valid else None

    key = shard.keys.old_head(item)
    return Call("hmget", ("HMGET", key, "#e", "#n"), parse, (key,), resend=True, only=known.server)


async def switch_format(
    io: Port, shards: Shards, reopen: Callable[[int], Awaitable[ShardEpoch | None]]
) -> None:
    """Open every shard in another format, which ``reopen`` selects. It is safe to call again."""
    for number, shard in enumerate(shards):
        for _ in range(shard.options.rounds):
            if await reopen(number) is not None:
                break
        else:
            raise retries_exhausted(shard, "a change of the journal's format")
    # A process that only reads notices the new epoch when it misses.
    await invalidate_all(io, shards)
