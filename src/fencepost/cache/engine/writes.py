"""Changing what is cached: one text for loops and threads. What a change makes old, nobody joins any more."""

from __future__ import annotations

from typing import Any, TypeVar

from fencepost.cache.engine.base import CacheBase, must_be_key
from fencepost.cache.entry import Entry
from fencepost.cache.protocol import write
from fencepost.cache.protocol.context import Load, ReadOptions
from fencepost.cache.protocol.freshness import tag_names
from fencepost.cache.protocol.write import Written
from fencepost.errors import Refused

T = TypeVar("T")


class Changes(CacheBase[T]):
    """A cache, as far as it is changed."""

    def _must_not_be_behind(self) -> None:
        if self.options.shards:
            raise Refused(
                f"values of {self.name!r} are written behind (it has shards), and two ways of writing "
                "would overtake each other; use what behind(save_many) gives"
            )

    async def _set(self, key: str, value: Any, ask: ReadOptions) -> Entry[T]:
        must_be_key(key)
        self._must_not_be_behind()
        await self._agree()
        self._writes(key)
        self._forget_here(key)
        try:
            return await write.set_value(self._io, self._region, key, value, ask)
        finally:
            self._detach(key)

    async def _touch(self, key: str, ttl: float | None) -> bool:
        must_be_key(key)
        self._writes(key)
        self._ask((), ttl, None)
        await self._agree()
        try:
            return await write.touch(self._io, self._region, key, ttl)
        finally:
            self._detach(key)

    async def _invalidate(self, names: tuple[str, ...], hard: bool, revision: int | None) -> None:
        for name in names:
            must_be_key(name)
            self._writes(name)
            self._forget_here(name)
        try:
            if names:
                await self._agree()
                await write.invalidate(self._io, self._region, names, hard=hard, revision=revision)
        finally:
            for name in names:  # a flight that began meanwhile may have read before
                self._detach(name)

    async def _invalidate_tags(self, tags: tuple[str, ...]) -> None:
        await write.invalidate_tags(self._io, self._region, tag_names(tags))

    async def _write_through(self, key: str, value: Any, save: Load, ask: ReadOptions) -> Written:
        must_be_key(key)
        self._must_not_be_behind()
        await self._agree()
        self._writes(key)
        self._forget_here(key)
        try:
            return await write.write_through(self._io, self._region, key, value, save, ask)
        finally:
            self._detach(key)

    async def _write_around(self, key: str, save: Load) -> Written:
        must_be_key(key)
        self._must_not_be_behind()
        await self._agree()
        self._writes(key)
        self._forget_here(key)
        try:
            return await write.write_around(self._io, self._region, key, save)
        finally:
            self._detach(key)
