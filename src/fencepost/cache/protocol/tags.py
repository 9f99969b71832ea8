"""Tag versions.

Each tag has a random version in its own hash slot, and invalidating the tag deletes it. Versions are
read *before* a load, stored in the entry and compared on every read. A load that overlaps an
invalidation may still publish, but its entry carries the old version and is a miss.
"""

from __future__ import annotations

from collections.abc import Collection

from fencepost._core import commands
from fencepost._core.port import Port
from fencepost.cache.protocol.context import TAG_EPOCH, CacheContext, new_token


async def tag_versions(
    io: Port, ctx: CacheContext, tags: Collection[str], entry_ms: int = 0
) -> dict[str, str]:
    """Return the versions of tags, and create the missing ones.

    An entry is a miss once a version expires, so versions are kept for at least twice the lifetime
    of a default entry, or twice ``entry_ms``.
    """
    if not tags:
        return {}
    names, ttl_ms = tuple(dict.fromkeys(tags)), max(_default_ttl_ms(ctx), 2 * entry_ms)
    calls = [ctx.scripts.stamp((ctx.tag_key(tag),), (new_token(io), ttl_ms)) for tag in names]
    return dict(zip(names, await io.all(calls), strict=True))


async def extend_tags(io: Port, ctx: CacheContext, tags: Collection[str], entry_ms: int) -> None:
    """Make versions that were just read outlive an entry with an unusually long TTL."""
    if tags and 2 * entry_ms > _default_ttl_ms(ctx):
        await tag_versions(io, ctx, tags, entry_ms)


async def add_loader_tags(
    io: Port, ctx: CacheContext, tags: Collection[str], versions: dict[str, str]
) -> bool:
    """Add the versions of tags that a loader returned, and return whether they can be trusted.

    A version that is read after the load may follow an invalidation that the load missed. It is
    trusted only if the tag epoch shows that no tag of the cache was invalidated meanwhile.
    """
    missing = [tag for tag in tags if tag not in versions]
    if not missing:
        return True
    if TAG_EPOCH not in versions:
        ctx.implicit_tags.add(TAG_EPOCH)
        return False
    versions.update(await tag_versions(io, ctx, missing))
    # The epoch must be read after the versions.
    return await io.run(commands.get_text(ctx.tag_key(TAG_EPOCH))) == versions[TAG_EPOCH]


def _default_ttl_ms(ctx: CacheContext) -> int:
    options = ctx.options
    return int(max((options.ttl + options.stale) * 2, options.remember, 3600) * 1000)
