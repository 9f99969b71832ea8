"""Writes and checks an item's cached keys, without the code that the like cache uses to read them."""

from __future__ import annotations

import zlib
from collections.abc import Iterator, Sequence, Set
from typing import Any

from fencepost._core.keys import LikeShard
from fencepost.testing import View

DEADLINE = 4_000_000_000_000  # A server time in ms that no test reaches.
_TTL_MS = 3_600_000


def bucket_of(user: int, mask: int) -> int:
    return zlib.crc32(b"%d" % user) & mask


def commands(
    keys: LikeShard, item: str, epoch: Any, likers: Sequence[int], buckets: int, room: int = 512
) -> list[Sequence[Any]]:
    """Return the commands that store a head with this number of buckets."""
    mask, generation = (buckets - 1, "g") if buckets else (0, "0")
    values = {keys.head(item): f"{epoch} {len(likers)} {mask} {generation} {room} {DEADLINE}"}
    for number in range(buckets):
        ids = [f"{user} " for user in likers if bucket_of(user, mask) == number]
        values[keys.bucket(item, number)] = "".join(["g ", *ids])
    return [("SET", key, value, "PX", _TTL_MS) for key, value in values.items()]


def inline_commands(
    keys: LikeShard, item: str, epoch: Any, likers: Sequence[int], room: int = 512
) -> list[Sequence[Any]]:
    """Return the command that stores a head with its likers in it."""
    ids = "".join(f"{user}," for user in likers)
    head = f"{epoch} {len(likers)} 00 ,{ids} {room} {DEADLINE}"
    return [("SET", keys.head(item), head, "PX", _TTL_MS)]


def hash_commands(key: str, *fields: Any) -> list[Sequence[Any]]:
    """Return the commands that store a hash with a TTL."""
    return [("HSET", key, *fields), ("PEXPIRE", key, _TTL_MS)]


def has_count(view: View, keys: LikeShard, item: str) -> bool:
    """Return whether the item has a count at any epoch."""
    return keys.head(item) in view.keys


def buckets(view: View, keys: LikeShard) -> dict[str, list[str]]:
    """Return the generation and the ids of every bucket, whether or not it is in use."""
    return {key: view.value(key).split() for key in view.keys if key.startswith(f"{keys.tag}:L:")}


def contradiction(
    view: View, keys: LikeShard, item: str, epoch: str, likers: Set[int]
) -> str | None:
    """Describe a value that is in use at ``epoch`` and contradicts ``likers``, or return None."""
    journal = view.value(keys.journal(item), {})
    for field, token in view.value(keys.tokens(item), {}).items():
        state = token.partition(f"={epoch}:")[2]
        if state and field not in journal and int(state) != (int(field[1:]) in likers):
            return f"has the loaded state {field}={state}"
    return next(in_head(view, keys, item, epoch, likers), None)


def in_head(view: View, keys: LikeShard, item: str, epoch: str, likers: Set[int]) -> Iterator[str]:
    """Describe each wrong value that a reader at ``epoch`` would take from the head or a bucket."""
    head = view.value(keys.head(item), "")
    if not head.startswith(f"{epoch} "):
        return
    _, count, mask, generation, _, _ = head.split(" ")
    if int(count) != len(likers):
        yield f"has a count of {count}"
    if mask == "00" and sorted(map(int, generation.split(",")[1:-1])) != sorted(likers):
        yield f"has {generation} in its head"
    for number in range(int(mask) + 1):
        own, *ids = view.value(keys.bucket(item, number), "-").split()
        expected = [user for user in likers if bucket_of(user, int(mask)) == number]
        if own == generation and sorted(map(int, ids)) != sorted(expected):
            yield f"has {ids} in bucket {number} of mask {mask}"


def wrong_lifetime(view: View, keys: LikeShard, item: str) -> str | None:
    """Describe a key that must expire and cannot, or the reverse."""
    for key in (keys.head(item), keys.tokens(item), keys.log(item), *buckets(view, keys)):
        if key in view.keys and not view.keys[key].volatile:
            return f"{key} never expires"
    journal = view.keys.get(keys.journal(item))
    return "the journal can expire" if journal is not None and journal.volatile else None
