"""The stamps of tags: each in its own slot, read before a load, compared by every read."""

from __future__ import annotations

from fencepost._core import commands
from fencepost._core.port import Port
from fencepost.cache.protocol.context import CacheContext, new_token
from fencepost.cache.protocol.freshness import Candidate


async def stamps_of(io: Port, region: CacheContext, tags: tuple[str, ...]) -> dict[str, str]:
    """The stamps of tags, made where there are none: before the load, so that a tag that is
    invalidated while it runs has another one by then."""
    return await kept(io, region, (*tags, "") if region.tagging[0] else tags)


async def kept(
    io: Port, region: CacheContext, tags: tuple[str, ...], entry_ms: int = 0
) -> dict[str, str]:
    """The stamps of tags, made where there are none. They live twice as long as an entry of the cache's own
    ``ttl``, or as one that lives for ``entry_ms``: an entry without its stamps is a miss."""
    if not tags:
        return {}
    life_ms = max(_life_ms(region), 2 * entry_ms)
    calls = [region.scripts.stamp((region.stamp(tag),), (new_token(io), life_ms)) for tag in tags]
    return dict(zip(tags, await io.all(calls), strict=True))


async def outlive(io: Port, region: CacheContext, tags: tuple[str, ...], entry_ms: int) -> None:
    """Before an entry is published: let the stamps that were read for it live longer than it will."""
    if 2 * entry_ms > _life_ms(region):
        await kept(io, region, tags, entry_ms)


def _life_ms(region: CacheContext) -> int:
    options = region.options
    return int(max((options.ttl + options.stale) * 2, options.remember, 3600) * 1000)


async def with_tags_of_load(
    io: Port, region: CacheContext, said: Candidate, given: tuple[str, ...], stamps: dict[str, str]
) -> dict[str, str] | None:
    """The stamps that an entry carries; None if those of tags that the load named can't be trusted.

    A stamp that is read after the load may be that of a later invalidation. It is as good as one
    from before if no tag of the whole cache was invalidated in between: the epoch tells.
    """
    more = tuple(tag for tag in said.tags if tag not in stamps)
    tags = (*given, *(tag for tag in said.tags if tag not in given))
    if said.unchanged:
        tags = tuple(tag for tag in stamps if tag)
    if not more:
        return {tag: stamps[tag] for tag in tags}
    if "" not in stamps:
        region.tagging[0] = True
        return None
    late = await kept(io, region, more)
    epoch = await io.run(commands.get_text(region.stamp("")))  # after the stamps were read
    if epoch != stamps[""]:
        return None
    return {tag: stamps.get(tag) or late[tag] for tag in tags}
