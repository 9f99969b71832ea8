"""Lets the shards of a process share SQL transactions.

Each shard runs its own group commit with its own fencing token. Only their calls to the store are
combined, and a combined call does what the separate calls would have done in a row. A shard whose part
is not applied calls the store itself, outside the group, so its trouble delays no other shard.
"""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable, Sequence

from fencepost._core.port import Port
from fencepost.likes.store import CommitRequest, Committed, LikeStore, batch_method

JoinTransaction = Callable[[CommitRequest], Awaitable[Committed | None]]


async def commit_unlocked(io: Port, store: LikeStore, request: CommitRequest) -> Committed:
    """Commit one shard's batch, without waiting long for a locked item if the store can do that."""
    commit = batch_method(store, "commit", "commit_unlocked") or store.commit
    done: Committed = await io.call(commit, *request)
    return done


async def commit_shared(
    join: JoinTransaction, io: Port, store: LikeStore, request: CommitRequest
) -> Committed:
    """Commit one shard's batch together with others if possible. ``join`` runs ``commit_all``."""
    done = None
    if batch_method(store, "commit") is not None:
        # Repeating a batch is harmless, and its own transaction handles or reports any error.
        with contextlib.suppress(Exception):
            done = await join(request)
    return done or await commit_unlocked(io, store, request)


async def commit_all(
    io: Port, store: LikeStore, requests: Sequence[CommitRequest]
) -> Sequence[Committed | None]:
    """Commit the waiting shards' batches. A single batch is quicker in its own transaction."""
    commit_many = batch_method(store, "commit")
    if commit_many is None or len(requests) == 1:
        return [None] * len(requests)
    return list(await io.call(commit_many, requests))
