"""The cache operations, written once over a port for the sync API, the async API and the explorer.

Django needs entries without a TTL, counters and ``add``, which ``fencepost.cache`` does not have.
Each entry here is therefore one plain Redis string. It contains either a value or a *load marker*:
``L`` and a random token. Reads treat a marker as a miss.

``get_or_load`` obtains the marker before it loads, and publishes only by replacing that marker.
Every write, deletion and eviction destroys the marker, and no token is used twice. A load that
began before such a change thus cannot store its result, however long its process pauses.

The first part of a marker's TTL is a lease, during which other callers wait. The lease only limits
duplicate work, so it needs no renewal and no background thread. Whenever it ends, one waiter loads
too, under the same marker and for twice the configured lease. It grows no further, because a killed
loader would then hold the others for longer.

A loader can use rows from before its marker, which its transaction or its request has read. Each
deletion therefore leaves a change record, and a load is not published if those reads are older than
that record. Waiters that a change has outdated in this way share one load through
``fencepost.cache.protocol.handoff``.

As in ``fencepost.cache``, a caller waits for at most two loads that are not stored.
"""

from __future__ import annotations

import contextlib
import functools
import math
import pkgutil
from collections.abc import Callable, Coroutine, Mapping, Sequence
from typing import Any, Final, Literal, NamedTuple, TypeAlias, TypeVar

from fencepost._core.iterables import batches
from fencepost._core.outage import IndependentSteps, with_fallback
from fencepost._core.script import load_script
from fencepost.cache.protocol.clear_log import encode_scope, missed_scopes, note_clear
from fencepost.cache.protocol.context import raise_errors
from fencepost.cache.protocol.handoff import Handoff
from fencepost.cache.protocol.lease import SHARED_LOADS
from fencepost.cache.protocol.view_check import OLD_SNAPSHOT, UNCOMMITTED, Arrival
from fencepost.cache.requests import EarlierReads, Request, note_changes
from fencepost.cache.view import SourceView
from fencepost.errors import FencepostError, OutcomeUnknown, Refused, ServerError, Unavailable
from fencepost.integrations.django.cache import changes, failures, serializer
from fencepost.integrations.django.cache.changes import REMEMBER_MS
from fencepost.observe import log
from fencepost.port import Call, Cancelled, Port, command, script

T = TypeVar("T")
Expiry: TypeAlias = int | Literal["never"]
"""A TTL in milliseconds. With 0, the entry expires at once."""

CLAIM, SWAP, INCREMENT, EXPIRE, REMOVE, INSPECT = (
    script((pkgutil.get_data(__package__, f"lua/{name}.lua") or b"").decode())
    for name in ("claim", "swap", "increment", "expire", "remove", "inspect")
)
RECORD_PATTERN: Final = load_script(__package__, "record_pattern", int, "fencepost.cache")
MISSING: Final = object()
_GRACE_MS: Final = 3_600_000  # A load can still publish for this long after its lease.
_SUCCESSOR_LEASES: Final = 2
_MAX_LEASES: Final = 12
_MAX_WAIT: Final = 60.0  # A caller waits for this long or for _MAX_LEASES, whichever is longer.
_FIRST_POLL: Final = 0.005
_LONGEST_POLL: Final = 0.1
_TAKEOVER_STEP: Final = 2 * _LONGEST_POLL
_TTL_STEP: Final = 0.001  # The server rounds a TTL to this many seconds.
_SCAN_PAGE: Final = 500
_MAX_UNSTORED: Final = 1024
_unstored: Final[set[str]] = set()
"""The keys whose last load in this process was not stored, because its transaction had written."""


def fetch(io: Port, key: str) -> Coroutine[Any, Any, bytes | None]:
    """Read an entry's bytes. This is a plain function, to save a coroutine on every hit."""
    return io.run(_get(key))


def _get(key: str) -> Call[bytes | None]:
    return command("GET", key, resend=True)


async def get_many(io: Port, keys: Mapping[str, T]) -> dict[T, Any]:
    """Return the values that exist. ``keys`` maps each Redis key to its name in the result."""
    found = {}
    for batch in batches(keys):
        try:
            replies = await io.run(command("MGET", *batch, resend=True))
        except Refused:  # In a cluster, the keys are in different slots.
            replies = await io.all([_get(key) for key in batch])
        for key, stored in zip(batch, replies, strict=True):
            if (value := serializer.loads(key, stored, MISSING)) is not MISSING:
                found[keys[key]] = value
    return found


async def contains(io: Port, key: str) -> bool:
    """Return whether a key has a value, without unpickling it."""
    try:
        return serializer.is_valid(key, await fetch(io, key))
    except ServerError as error:
        if error.code != "WRONGTYPE":
            raise
        return True  # The key is a set or a hash.


async def send(io: Port, name: str, *args: Any) -> Any:
    """Send a plain command."""
    return await io.run(command(name, *args))


async def set_many(
    io: Port, values: Mapping[str, Any], expiry: Expiry, compressor: Any = None
) -> bool:
    """Store values and return True. Nothing is written if one of them cannot be pickled."""
    if expiry == 0:
        await delete(io, list(values))
        return True
    ttl = () if expiry == "never" else ("PX", expiry)
    calls = [
        command("SET", key, serializer.dumps(key, values[key], compressor), *ttl) for key in values
    ]
    if expiry != "never" and expiry < REMEMBER_MS:  # The value may expire before an older load.
        records = [changes.of_entry(key) for key in values]
        await _run_all(io, [*calls, *map(_record_change, records)])
        note_changes(records)
    else:
        await _run_all(io, calls)
    return True


async def add(io: Port, key: str, value: Any, expiry: Expiry, compressor: Any = None) -> bool:
    """Store a value unless the key has one. A marker or damaged bytes count as no value."""
    data, stored = serializer.dumps(key, value, compressor), b""
    while (conflict := await _swap(io, key, stored, data, expiry)) is not None:
        if serializer.is_present(key, conflict):
            return False
        stored = conflict
    return True


async def replace(io: Port, key: str, value: Any, expiry: Expiry, compressor: Any = None) -> bool:
    """Store a value only if the key has one. Otherwise reject the loads in progress."""
    data, stored = serializer.dumps(key, value, compressor), await fetch(io, key)
    while stored:
        present = serializer.is_present(key, stored)
        if (stored := await _swap(io, key, stored, data, expiry if present else 0)) is None:
            return present
    return False


async def increment(io: Port, key: str, delta: Any) -> Any:
    """Add to a value atomically and return the sum, or ``MISSING`` if there is no value."""
    if serializer.is_counter(delta) and (total := await io.run(INCREMENT((key,), (delta,)))):
        return int(total)
    # Python must add floats, decimals and large integers.
    stored = await fetch(io, key)
    while stored and (value := serializer.loads(key, stored, MISSING)) is not MISSING:
        total = value + delta
        stored = await _swap(io, key, stored, serializer.dumps(key, total), "keep")
        if stored is None:
            return total
    return MISSING


async def touch(io: Port, key: str, expiry: Expiry) -> bool:
    """Change a value's TTL, and return whether there was a value."""
    # Expiring a key at once is an invalidation, so it must remove a marker too.
    return bool(await (io.run(EXPIRE((key,), (expiry,))) if expiry else delete(io, [key])))


async def time_to_live(io: Port, key: str, unit_ms: int = 1000) -> int | None:
    """Return the time until a value expires, None if it never does, or 0 if there is none."""
    ttl_ms = int(await io.run(INSPECT((key,)))) if await contains(io, key) else 0
    return None if ttl_ms == -1 else max(round(ttl_ms / unit_ms), 0)


async def delete(io: Port, keys: Sequence[str], only_loaded: bool = False) -> int:
    """Delete values and markers, and return the number of values.

    With ``only_loaded``, a value is deleted only if a load published it since the last deletion.
    One script deletes many keys, so that none is built again from the old value of another.
    """
    try:
        calls = [_remove(*batch, only_loaded=only_loaded) for batch in batches(keys)]
        deleted: int = sum([await io.run(call) for call in calls])
    except (Refused, ServerError) as error:  # In a cluster, the keys are in different slots.
        if isinstance(error, ServerError) and error.code != "CROSSSLOT":
            raise
        calls = [_remove(key, only_loaded=only_loaded) for key in keys]
        deleted = 0
        with IndependentSteps() as steps:
            for batch in batches(calls):
                with steps.step():
                    deleted += sum(await io.all(batch))
    except (Unavailable, OutcomeUnknown):
        if len(keys) > 1:  # In a cluster, only the node of the first key has failed.
            with with_fallback():
                await io.all([_remove(key, only_loaded=only_loaded) for key in keys], True)
        raise
    if len(calls) > 1:  # Revoke what was loaded between two scripts.
        await _run_all(io, [_remove(key, only_loaded=True) for key in keys])
    note_changes(map(changes.of_entry, keys))
    return deleted


async def delete_matching(io: Port, pattern: str, page_size: int | None = None) -> int:
    """Delete the entries that match a glob pattern, and return the number of values.

    One scan finds every earlier load, because a key exists without a gap from claim to publication.
    """
    deleted = 0

    async def remove(page: list[bytes]) -> None:
        nonlocal deleted
        deleted += sum(await _run_all(io, [_remove(key.decode(), remember_ms=0) for key in page]))

    with IndependentSteps() as steps:
        with steps.step():
            record = changes.of_namespace(pattern)
            scope = encode_scope(pattern)
            await io.run(RECORD_PATTERN((record,), (REMEMBER_MS, scope)))
            note_clear(record, scope)
        await steps.scan(io, pattern, page_size or _SCAN_PAGE, remove)
    return deleted


async def list_keys(io: Port, cursor: int, pattern: str, size: int | None) -> tuple[int, list[str]]:
    """Return the next cursor and one page of the matching keys, without load markers."""
    cursor, keys = await _scan(io, cursor, pattern, size)
    ttls = await _run_all(io, [INSPECT((key,)) for key in keys])
    return cursor, [key for key, ttl in zip(keys, ttls, strict=True) if ttl != -2]


async def _scan(io: Port, cursor: int, pattern: str, size: int | None) -> tuple[int, list[str]]:
    scan = command("SCAN", cursor, "MATCH", pattern, "COUNT", size or _SCAN_PAGE, resend=True)
    following, keys = await io.run(scan)
    return int(following), [key.decode() for key in keys]


async def get_or_load(
    io: Port,
    key: str,
    load: Callable[[], Any],
    expiry: Expiry,
    lease: float,
    cancelled: type[BaseException] = Cancelled,
    view: SourceView | None = None,
    compressor: Any = None,
    report: Callable[[str, str], None] = lambda outcome, reason: None,
) -> Any:
    """Return a key's value, and call ``load`` at most once if it has none.

    If the caller's result is rejected, this returns the newer value, or else that result uncached.
    ``cancelled`` is the exception with which the caller's runtime cancels a load. ``report``
    receives the verdict and reason of a ``Refresh`` event.
    """
    marker = b"L" + io.token().encode()
    value, state, stored, arrival = await _claim(io, key, marker, lease, view)
    if value is not MISSING:
        return value

    async def release() -> None:
        if state == b"LOAD":  # Another caller's marker stays, so that its load can still be stored.
            await _swap(io, key, stored, b"", 0)

    if view is not None and arrival is not None and not await _check_age(io, key, view):
        await release()
        value = await _load_outdated(io, key, load, lease, cancelled, view, arrival, compressor)
        report("unpublished", OLD_SNAPSHOT)
        return value
    try:
        value, data = await failures.run_load(io, key, load, lease, compressor)
    except (Exception, cancelled):
        with contextlib.suppress(FencepostError):  # Let a waiter take over at once.
            await release()
        raise
    if view is not None and not await _is_current(io, key, view):
        await release()
        report("unpublished", UNCOMMITTED if view.has_written() else OLD_SNAPSHOT)
        return value
    _unstored.discard(key)
    reads = None if view is None else view._earlier_reads()  # noqa: SLF001
    if reads is not None and (max_ttl_ms := reads.max_ttl_ms(key)):
        expiry = max_ttl_ms if expiry == "never" else min(expiry, max_ttl_ms)
    conflict = await _swap(io, key, stored, data, expiry, loaded=True)
    if conflict is None:
        report("published", "")
    elif state == b"LOAD" and stored == marker:
        report("rejected", "invalidated")
    else:  # Several loads had the same marker, and only one can replace it.
        report("unpublished", "contended")
    return serializer.loads(key, conflict, value)


class _Claim(NamedTuple):
    """The end of a wait: the value or ``MISSING``, the last reply, and the waiter's arrival."""

    value: Any
    state: bytes
    stored: bytes
    arrival: Arrival | None


async def _claim(
    io: Port, key: str, marker: bytes, lease: float, view: SourceView | None
) -> _Claim:
    """Wait until a key has a value, or until the caller should load it."""
    writing = getattr(view, "writing", False)
    if writing and key in _unstored:
        lease = 0  # This load will not be stored either, so it neither waits nor makes others wait.
    began = io.now()
    deadline = math.inf
    next_failure_check = began + SHARED_LOADS * lease
    invalid = b""
    pause = _FIRST_POLL
    ttl_ms = _marker_ttl_ms(lease)
    successor_ttl_ms = _marker_ttl_ms(_SUCCESSOR_LEASES * lease)
    grace_ms = _GRACE_MS - int(_takeover_delay(lease, view) * 1000)
    owners: set[bytes] = set()
    arrival = None
    while True:
        arguments = (marker, invalid, ttl_ms, grace_ms, successor_ttl_ms)
        state, stored = await io.run(CLAIM((key,), arguments))
        if state == b"VALUE":
            if (value := serializer.loads(key, stored, MISSING)) is not MISSING:
                return _Claim(value, state, stored, arrival)
            invalid = stored
            continue
        follows_unstored_load = bool(owners) and stored not in owners
        owners.add(stored)
        if state == b"LOAD" or len(owners) > SHARED_LOADS:
            break
        deadline = min(deadline, began + _wait_limit(lease, view, SHARED_LOADS, io.now() - began))
        if io.now() >= deadline:
            break
        if io.now() >= next_failure_check:
            if await failures.is_upstream_down(io, key):
                break
            next_failure_check = io.now() + min(lease / 5, 1)
        is_slow = io.now() >= began + lease
        if is_slow and follows_unstored_load and not await _changed_since(io, key, began):
            # A slow load has failed, and the next one would probably fail as slowly.
            deadline = began + SHARED_LOADS * lease
        if view is not None and pause == _FIRST_POLL and not writing:
            arrival = await _check_age(io, key, view)
            if arrival is not None and view.age() is not None:
                # It holds a connection even behind PgBouncer, and its result can be stored.
                grace_ms = _GRACE_MS
        await io.sleep(pause)
        pause = min(pause * 2, _LONGEST_POLL)
    return _Claim(MISSING, state, stored, arrival)


def _marker_ttl_ms(lease: float) -> int:
    """Return the TTL of a loader's marker. Without a lease, every takeover delay is already over."""
    return _GRACE_MS + int(1000 * (lease or -2 * _TAKEOVER_STEP))


def _takeover_delay(lease: float, view: SourceView | None) -> float:
    """Return the seconds for which a waiter leaves an ended lease to better successors.

    The waiters could hold the whole pool, and a successor without a connection would then be stuck.
    A writer has a connection, but its result is not stored.
    """
    step = min(_TAKEOVER_STEP, lease / 10)
    if view is None or getattr(view, "writing", False):
        return 2 * step
    is_connected = _has_read(view) or getattr(view, "is_connected", False)
    return step if is_connected else 2 * step


def _wait_limit(lease: float, view: SourceView | None, if_blocking: int, waited: float) -> float:
    """Return the seconds to wait. A caller that may block the loaders has ``if_blocking`` leases.

    The view may need a query to tell, so it is not asked during the call's first lease. It is asked
    from then on, because the query also keeps the caller's transaction from idling out.
    """
    blocks_loaders = getattr(view, "blocks_loaders", None)
    if not lease or (waited >= lease and blocks_loaders is not None and blocks_loaders()):
        return if_blocking * lease
    return max(_MAX_LEASES * lease, _MAX_WAIT)


async def _changed_since(io: Port, key: str, began: float) -> bool:
    """Return whether a key is known to have been deleted since a local time."""
    records = changes.of_entry(key), changes.of_namespace(key)
    with with_fallback():
        ttls = await io.all([command("PTTL", name, resend=True) for name in records], True)
    oldest_ttl = max(REMEMBER_MS - (io.now() - began) * 1000, 0)
    by_name, by_pattern = (isinstance(ttl, int) and ttl > oldest_ttl for ttl in ttls)
    if by_name or not by_pattern:
        return by_name
    return await _missed_a_pattern(io, key, EarlierReads(Request(), began, 0, set()))


async def _load_outdated(
    io: Port,
    key: str,
    load: Callable[[], Any],
    lease: float,
    cancelled: type[BaseException],
    view: SourceView,
    arrival: Arrival,
    compressor: Any,
) -> Any:
    """Run or await one load for the waiters whose transactions are too old to fill the cache."""
    handoff = Handoff(io, changes.of_waiters(key), successor_lease=_SUCCESSOR_LEASES * lease)
    is_down = await failures.is_upstream_down(io, key)

    def max_wait() -> float:
        return lease if is_down else _wait_limit(lease, view, 1, io.now() - arrival.at)

    received = await handoff.receive(arrival, lease, max_wait)
    if received is not None and (value := serializer.loads(key, received, MISSING)) is not MISSING:
        return value
    try:
        value, data = await failures.run_load(io, key, load, lease, compressor)
    except (Exception, cancelled):
        await handoff.release()
        raise
    if not view.has_written():
        await handoff.send(data, min(arrival.began, io.now() - (view.age() or 0)))
    await handoff.release()
    return value


@functools.cache
def _warn_uncommitted() -> None:
    log.warning(
        "get_or_set() did not store a value, because its function queried a transaction that had "
        "written; call it before the first write, or outside the transaction",
        stack_info=True,
    )


async def _is_current(io: Port, key: str, view: SourceView) -> bool:
    """Return whether a loader read only committed rows, from after the key's last change."""
    if view.has_written():
        if len(_unstored) >= _MAX_UNSTORED:
            _unstored.clear()
        _unstored.add(key)
        _warn_uncommitted()
        return False
    return not _has_read(view) or await _check_age(io, key, view) is not None


def _has_read(view: SourceView) -> bool:
    return view.age() is not None or view._earlier_reads() is not None  # noqa: SLF001


async def _check_age(io: Port, key: str, view: SourceView) -> Arrival | None:
    """Return the proof that a transaction or request has read, but missed no change of the key."""
    if not _has_read(view):
        return None
    records = changes.of_entry(key), changes.of_namespace(key)
    calls = [command("PTTL", name, resend=True) for name in records]
    # The namespace's record is on one node of a cluster. Only a transaction fails with that node.
    calls[-1].fallback = is_optional = view.age() is None
    sent = io.now()
    ttls = await io.all(calls, True)
    is_partial = is_optional and isinstance(ttls[-1], Exception)
    ttls = raise_errors(ttls[:-1] if is_partial else ttls)
    # Both times count back from the reply, so that a delay can only reject the load.
    received = io.now()
    age = view.age()
    began = received - (age or 0)
    changed = received - (REMEMBER_MS - max(0, *ttls) - 1) / 1000
    if age is not None and began <= changed:
        return None
    if (reads := view._earlier_reads()) is not None:  # noqa: SLF001
        began = min(began, reads.began)
        for record, ttl in zip(records, ttls, strict=False):
            since = (REMEMBER_MS - ttl) / 1000
            earliest = sent - since - _TTL_STEP
            latest = received - since + _TTL_STEP
            if ttl <= 0 or not reads.predate(record, earliest, latest):
                continue
            concerns_key = record == records[0] or await _missed_a_pattern(io, key, reads)
            if concerns_key and reads.reject(key):
                return None
    return Arrival(sent, received if is_partial else changed, began)


async def _missed_a_pattern(io: Port, key: str, reads: EarlierReads) -> bool:
    """Return whether ``reads`` may predate a deletion whose pattern matches the key."""
    record = changes.of_namespace(key)
    patterns = await missed_scopes(io, record, _get(record), reads, str)
    return patterns is None or any(changes.may_match(pattern, key) for pattern in patterns)


async def mirror(
    io: Port, key: str, read: Callable[[], tuple[Any, Expiry]], compressor: Any
) -> None:
    """Make an entry equal to the value and expiry that ``read`` returns from another cache.

    Writers change the other cache first. A write that ``read`` missed therefore fails the swap.
    """
    for _ in range(5):
        await io.run(command("SET", key, b"L" + io.token().encode(), "NX", "PX", REMEMBER_MS))
        if (stored := await fetch(io, key)) is not None:
            value, expiry = await io.call(read)
            data = serializer.dumps(key, value, compressor) if expiry else b""
            if await _swap(io, key, stored, data, expiry) is None:
                return


def _remove(*keys: str, remember_ms: int = REMEMBER_MS, only_loaded: bool = False) -> Call[Any]:
    names = tuple(name for key in keys for name in (key, changes.of_entry(key)))
    return REMOVE(names, (remember_ms, int(only_loaded)))


def _record_change(record: str) -> Call[Any]:
    return REMOVE((record, record), (REMEMBER_MS, 0))  # Unlike SET, this works on a full server.


async def _swap(
    io: Port,
    key: str,
    expected: bytes,
    data: bytes,
    expiry: Expiry | Literal["keep"],
    loaded: bool = False,
) -> bytes | None:
    """Replace ``expected`` and return None, or return what the key contains instead."""
    swapped, *stored = await io.run(
        SWAP((key, changes.of_entry(key)), (expected, data, expiry, int(loaded)))
    )
    return None if swapped else bytes(stored[0])


async def _run_all(io: Port, calls: Sequence[Call[T]]) -> list[T]:
    if len(calls) == 1:
        return [await io.run(calls[0])]
    return [reply for batch in batches(calls) for reply in await io.all(batch)]
