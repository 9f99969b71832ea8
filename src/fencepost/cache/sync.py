"""The cache of threads; see ``AsyncCache``, which says what each part is."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Any, TypeVar, Unpack

from fencepost._core.aio import clock
from fencepost._core.codec import BROKEN, Codec
from fencepost._core.port import run_sync
from fencepost.cache.decorator import KeyOf, decorate_sync
from fencepost.cache.engine.bulk import ManyReads
from fencepost.cache.engine.limiter import SyncFleetGate, permits
from fencepost.cache.engine.singleflight import SyncFlights, SyncGate
from fencepost.cache.engine.timeout import limited
from fencepost.cache.engine.writes import Changes
from fencepost.cache.entry import Entry
from fencepost.cache.options import Asking, BehindOptions, CacheOptions, Consistency, asks
from fencepost.cache.protocol.context import DEFAULT_READ, Load
from fencepost.cache.protocol.current_load import UnderWay
from fencepost.cache.protocol.explain import Explained
from fencepost.cache.protocol.lease import UNREACHABLE
from fencepost.cache.protocol.write import Written
from fencepost.cache.reader import read_sync
from fencepost.cache.write_behind import Behind
from fencepost.errors import Overloaded, ServerError
from fencepost.local.s3fifo import SATURATION
from fencepost.wire.push.waiter import SyncWaiter

if TYPE_CHECKING:
    from fencepost.cache.protocol.behind import Batch
    from fencepost.client import Client
    from fencepost.journal.protocol import Epochs

T = TypeVar("T")


class Cache(ManyReads[T], Changes[T]):
    """A read-through cache for threads; see ``AsyncCache``."""

    def __init__(
        self, client: Client, name: str, *, codec: Codec[T], options: CacheOptions
    ) -> None:
        port = client.port
        gate: SyncGate | SyncFleetGate
        gate = places = SyncGate(options.max_loads, options.max_queue, options.load_limit)
        if (semaphore := permits(client, name, options)) is not None:
            gate = SyncFleetGate(places, semaphore, options, self._is_down)
        super().__init__(
            client,
            name,
            codec,
            options,
            gate,
            lambda give_back: SyncFlights(give_back, port.spawn),
            lambda channel, word: SyncWaiter(client.subscriber, channel, word),
        )
        self._client = client

    def _limited(self, load: Load, under_way: UnderWay) -> Load:
        return limited(load, under_way, self.options.load_limit)

    def get(
        self,
        key: str,
        load: Callable[..., Any],
        **how: Unpack[Asking],
    ) -> T | None:
        if (tap := self._tap) is not None:
            tap.left = left = tap.left - 1
            if left < 0:
                tap.take(key)
        if (near := self._near) is not None and not how:
            held = near.shared.get(key)
            if held is not None and held.ends > clock():
                if held.freq < SATURATION:
                    held.freq += 1
                return held.value.value  # type: ignore[no-any-return]
        tagged, here = asks(**how) if how else (False, True)
        mark = None
        if near is not None and not tagged:
            if here and (copy := near.get(key)) is not None:
                return self._value(copy)
            mark = self._mark(key)
        raw, down, asked, missed = None, None, None, False
        if not tagged and not self._breaker.failing:
            known = self._known.get(key) or self._know(key)
            server = self._client.transport()
            asked = clock()
            try:
                if not known.plain:
                    raw = known.ask_now(server, here)
                else:
                    raw = server.run(known.call) if known.big else server.run_shared(known.call)
                missed = raw is None
                if raw is not None:
                    head, end, until_ms = seen = known.seen
                    if raw.startswith(head) and server.server_ms() < until_ms:
                        value: T = self._decode(raw[end:])
                        self._hits += 1
                        if mark is not None:
                            self._hold(key, mark, asked, seen, raw, value)
                        return value
            except (*UNREACHABLE, Overloaded) as error:
                self._note_failure(error, key)
                down = error
            except (ServerError, *BROKEN):
                raw = None  # it is not even a string, or no value: the long way drops it
        ask = self._ask(**how) if how else DEFAULT_READ
        return run_sync(self._entry(key, load, ask, mark, raw, down, asked, missed)).value

    def reader(self, load: Callable[..., Any], **how: Unpack[Asking]) -> Callable[[str], T | None]:
        return read_sync(self, load, how)

    def entry(
        self,
        key: str,
        load: Callable[..., Any],
        *,
        tags: Iterable[str] = (),
        ttl: float | None = None,
        stale: float | None = None,
        conditional: bool = False,
        consistency: Consistency = "near",
    ) -> Entry[T]:
        ask = self._ask(tags, ttl, stale, conditional)
        return run_sync(self._get_entry(key, load, ask, consistency))

    def refresh(
        self,
        key: str,
        load: Callable[..., Any],
        *,
        tags: Iterable[str] = (),
        ttl: float | None = None,
        conditional: bool = False,
    ) -> Entry[T]:
        return run_sync(self._force(key, load, self._ask(tags, ttl, None, conditional)))

    def get_many(
        self,
        keys: Iterable[str],
        load_many: Callable[[list[str]], Mapping[str, Any]],
        *,
        tags: Iterable[str] = (),
        ttl: float | None = None,
        stale: float | None = None,
        consistency: Consistency = "near",
    ) -> dict[str, T]:
        return run_sync(self._get_many(keys, load_many, self._ask(tags, ttl, stale), consistency))

    def peek(
        self,
        key: str,
        *,
        stale: float | None = None,
        tags: Iterable[str] = (),
        consistency: Consistency = "near",
    ) -> Entry[T] | None:
        return run_sync(self._peek(key, self._ask(tags, None, stale), consistency))

    def set(
        self, key: str, value: Any, *, tags: Iterable[str] = (), ttl: float | None = None
    ) -> Entry[T]:
        return run_sync(self._set(key, value, self._ask(tags, ttl, None)))

    def touch(self, key: str, *, ttl: float | None = None) -> bool:
        return run_sync(self._touch(key, ttl))

    def invalidate(self, *keys: str, hard: bool = True, revision: int | None = None) -> None:
        run_sync(self._invalidate(keys, hard, revision))

    def invalidate_tags(self, *tags: str) -> None:
        run_sync(self._invalidate_tags(tags))

    def write_through(
        self,
        key: str,
        value: Any,
        save: Callable[[Any], Any],
        *,
        tags: Iterable[str] = (),
        ttl: float | None = None,
    ) -> Written:
        return run_sync(self._write_through(key, value, save, self._ask(tags, ttl, None)))

    def write_around(self, key: str, save: Callable[[], Any]) -> Written:
        return run_sync(self._write_around(key, save))

    def behind(
        self,
        save_many: Callable[[Batch[T]], None],
        *,
        gate: Epochs | None = None,
        **options: Any,
    ) -> Behind[T]:
        return Behind(self, save_many, gate, BehindOptions(**options))

    def cached(
        self,
        key: str | KeyOf | None = None,
        *,
        tags: Iterable[str] | Callable[..., Iterable[str]] = (),
        ttl: float | None = None,
        stale: float | None = None,
    ) -> Callable[[Any], Any]:
        return decorate_sync(self, key, tags, ttl, stale)

    def explain(self, key: str) -> Explained:
        return run_sync(self._explain(key))
