"""Operations that change entries, and their effect on the state of this process."""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping
from functools import partial
from typing import Any, Final, TypeVar

from fencepost._core import validate
from fencepost._core.validate import Key
from fencepost.cache.arguments import MAX_KEY_CHARS, ReadOptions, cache_key, tag_names
from fencepost.cache.engine.base import CacheBase, log
from fencepost.cache.engine.retries import Invalidation, Retries
from fencepost.cache.entry import Entry
from fencepost.cache.protocol import write
from fencepost.cache.protocol.clear import clear
from fencepost.cache.protocol.context import UNREACHABLE
from fencepost.cache.protocol.write import WriteResult
from fencepost.errors import ClientClosed, Denied, FencepostError, Overloaded, Refused
from fencepost.wire.retry import with_fallback

T = TypeVar("T")
R = TypeVar("R")
_BATCH: Final = 1_000  # Keeps each call of a large retry well within the call timeout.


class Writes(CacheBase[T]):
    """Cache writes. The sync API runs these coroutines with ``run_sync``."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._retries = Retries(self._io, self.name, self._apply)

    async def _change(
        self, names: Collection[str], operation: Callable[..., Awaitable[R]], *args: Any
    ) -> R:
        """Run a write protocol, and drop the local state of its keys before and after."""
        for name in names:
            self._function_keys.check_key(name)
            self._sample(name, write=True)
            self._drop_local(name)
        try:
            if self._shard_check_due():
                await self._check_shards()
            return await operation(self._io, self._context, *args)
        finally:
            for name in names:  # A concurrent read may have seen the old value.
                self._drop_local(name)

    def _forbid_write_behind(self) -> None:
        if self.options.shards:
            raise Refused(
                f"cache {self.name!r} uses write-behind (it has shards), and a direct write could "
                "be reordered with unsaved writes; use behind(save_many).set()"
            )

    async def _set(self, key: Key, value: Any, read: ReadOptions) -> Entry[T]:
        name = cache_key(key)
        self._forbid_write_behind()
        result = await self._change((name,), write.set_value, name, value, read)
        return result.to_entry(validate.key("key", key))

    async def _set_many(self, values: Mapping[Any, Any], read: ReadOptions) -> None:
        if not isinstance(values, Mapping):
            raise Refused(
                f"values must be a mapping of keys to values, got {type(values).__name__}"
            )
        self._forbid_write_behind()
        if by_name := {cache_key(key): value for key, value in values.items()}:
            await self._change(by_name, write.set_values, by_name, read)

    async def _touch(self, key: Key, read: ReadOptions) -> bool:
        name = cache_key(key)
        return await self._change((name,), write.touch, name, read.ttl)

    async def _invalidate(self, keys: Iterable[Key], hard: bool, revision: int | None) -> None:
        if names := [cache_key(key) for key in keys]:
            remove = partial(write.invalidate, hard=hard, revision=revision)
            with self._retrying(lambda: Invalidation(dict.fromkeys(names, revision))):
                await self._change(names, remove, names)

    async def _invalidate_tags(self, tags: Iterable[str]) -> None:
        names = tag_names(tags)
        with self._retrying(lambda: Invalidation(tags=set(names))):
            await write.invalidate_tags(self._io, self._context, names)

    async def _invalidate_read_tags(self, tags: Iterable[str]) -> None:
        """Invalidate tags that no loader returns. Unrelated loads keep their tag epoch."""
        if names := tuple(tags):
            with self._retrying(lambda: Invalidation(tags=set(names))):
                await write.expire_tags(self._io, self._context, names)

    async def _clear(self, match: Callable[[str], bool] | None = None, prefix: str = "") -> None:
        """Invalidate the keys that start with ``prefix`` and satisfy ``match``."""
        if not isinstance(prefix, str) or len(prefix) > MAX_KEY_CHARS:
            raise Refused(f"prefix must be a string of at most {MAX_KEY_CHARS} characters")
        if prefix and match is None:
            self._function_keys.check_key(prefix, prefix=True)
        with self._retrying(lambda: Invalidation(clears={(match, prefix)})):
            await self._clear_now(match, prefix)

    @contextlib.contextmanager
    def _retrying(self, describe: Callable[[], Invalidation]) -> Iterator[None]:
        """With ``retry_invalidations``, repeat the block's invalidation if the server is down."""
        if not self.options.retry_invalidations:
            yield
            return
        try:
            with with_fallback():
                yield
        except (ClientClosed, Denied):
            raise  # Waiting does not cure these.
        except (*UNREACHABLE, Overloaded) as error:
            self._retries.add(describe(), error, log)

    async def _apply(self, invalidation: Invalidation) -> None:
        """Remove everything that ``invalidation`` names. A retried soft invalidation is a hard one."""
        for match, prefix in invalidation.clears:
            await self._clear_now(match, prefix)
        by_revision: dict[int | None, list[str]] = {}
        for key, revision in invalidation.keys.items():
            by_revision.setdefault(revision, []).append(key)
        for revision, keys in by_revision.items():
            for names in _batches(keys):
                await self._change(
                    names, partial(write.invalidate, hard=True, revision=revision), names
                )
        for names in _batches([*invalidation.tags]):
            await write.invalidate_tags(self._io, self._context, tuple(names))

    async def _clear_now(self, match: Callable[[str], bool] | None, prefix: str) -> None:
        try:
            await self._check_shards()
            await clear(self._io, self._context, prefix, match)
        finally:
            self._flights.detach_all()
            self._failures.clear()
            self._local.drop_all()

    async def _write_source(
        self, key: Key, operation: Callable[..., Awaitable[WriteResult]], *args: Any
    ) -> WriteResult:
        """Run ``write_through`` or ``write_around``."""
        name = cache_key(key)
        self._forbid_write_behind()
        try:
            return await self._change((name,), operation, name, *args)
        except (Exception, GeneratorExit):
            raise
        except BaseException:
            # The caller was cancelled or interrupted, but its save may commit. Remove the entry and
            # leave the write intent, which blocks publication until it expires.
            with contextlib.suppress(FencepostError):
                await self._invalidate((key,), True, None)
            raise


def _batches(names: list[str]) -> Iterator[list[str]]:
    return (names[start : start + _BATCH] for start in range(0, len(names), _BATCH))
