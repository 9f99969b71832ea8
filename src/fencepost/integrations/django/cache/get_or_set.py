"""The miss of ``get_or_set``: wait for another caller's load, or load and publish.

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

import contextlib
import math
from collections.abc import Callable
from typing import Any, Final, NamedTuple

from fencepost._core import commands
from fencepost._core.interruptions import release_if_interrupted
from fencepost._core.outage import with_fallback
from fencepost.cache.protocol.clear_log import missed_scopes
from fencepost.cache.protocol.context import raise_errors
from fencepost.cache.protocol.handoff import Handoff
from fencepost.cache.protocol.lease import SHARED_LOADS
from fencepost.cache.protocol.view_check import OLD_SNAPSHOT, UNCOMMITTED, Arrival
from fencepost.cache.views.requests import EarlierReads, Request
from fencepost.errors import FencepostError
from fencepost.integrations.django.cache import changes, protocol, serializer
from fencepost.integrations.django.cache.changes import REMEMBER_MS
from fencepost.integrations.django.cache.protocol import CLAIM, MISSING, Expiry, swap
from fencepost.integrations.django.db.transactions import LoaderView
from fencepost.observe import log
from fencepost.port import Call, Cancelled, Port, command

_GRACE_MS: Final = 3_600_000  # A load can still publish for this long after its lease.
_SUCCESSOR_LEASES: Final = 2
_MAX_LEASES: Final = 12
_MAX_WAIT: Final = 60.0  # A caller waits for this long or for _MAX_LEASES, whichever is longer.
_FIRST_POLL: Final = 0.005
_LONGEST_POLL: Final = 0.1
_TAKEOVER_STEP: Final = 2 * _LONGEST_POLL
_TTL_STEP: Final = 0.001  # The server rounds a TTL to this many seconds.
_MAX_UNSTORED: Final = 1024
_unstored: Final[set[str]] = set()
"""The keys whose last load in this process was not stored, because its transaction had written."""
_warned: Final[set[str]] = set()

COUNT_FAILURE: Final = protocol.read_script("count_failure")
_DOWN_AFTER: Final = 2  # A single failure must not cause a later stampede.


async def get_or_load(
    io: Port,
    key: str,
    load: Callable[[], Any],
    expiry: Expiry,
    lease: float,
    cancelled: type[BaseException] = Cancelled,
    view: LoaderView | None = None,
    compressor: Any = None,
    report: Callable[[str, str], None] = lambda outcome, reason: None,
) -> Any:
    """Return a key's value, and call ``load`` at most once if it has none.

    If the caller's result is rejected, this returns the newer value, or else that result uncached.
    ``cancelled`` is the exception with which the caller's runtime cancels a load. ``report``
    receives the verdict and reason of a ``Refresh`` event.
    """
    marker = b"L" + io.token().encode()
    state, stored = b"LOAD", marker  # An interrupted claim may have stored the marker.

    async def release() -> None:
        if state == b"LOAD":  # Another caller's marker stays, so that its load can still be stored.
            await swap(io, key, stored, b"", 0)

    try:
        value, state, stored, arrival = await _claim(io, key, marker, lease, view)
        if value is not MISSING:
            return value
        if view is not None and arrival is not None and not await _check_age(io, key, view):
            await release()
            value = await _load_outdated(io, key, load, lease, cancelled, view, arrival, compressor)
            report("unpublished", OLD_SNAPSHOT)
            return value
        try:
            value, data = await run_load(io, key, load, lease, compressor)
        except Exception, cancelled:
            with contextlib.suppress(FencepostError):  # Let a waiter take over at once.
                await release()
            raise
        if view is not None and not (arrival := await _check_load(io, key, view)):
            await release()
            report("unpublished", UNCOMMITTED if view.has_written() else OLD_SNAPSHOT)
            return value
        _unstored.discard(key)
        reads = None if view is None else view._earlier_reads()  # noqa: SLF001
        if reads is not None and (max_ttl_ms := reads.max_ttl_ms(key)):
            expiry = max_ttl_ms if expiry == "never" else min(expiry, max_ttl_ms)
        # A deletion by pattern leaves no record per key, and its transaction may still be open.
        left_ms = int(REMEMBER_MS - 1 - (io.now() - arrival.changed) * 1000) if arrival else 0
        conflict = await swap(io, key, stored, data, expiry, True, max(left_ms, 0))
    except BaseException as error:
        await release_if_interrupted(io, error, release)
        raise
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
    io: Port, key: str, marker: bytes, lease: float, view: LoaderView | None
) -> _Claim:
    """Wait until a key has a value, or until the caller should load it."""
    writing = view is not None and view.writing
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
            if await is_upstream_down(io, key):
                break
            next_failure_check = io.now() + min(lease / 5, 1)
        is_slow = io.now() >= began + lease
        if is_slow and follows_unstored_load and not await _changed_since(io, key, began):
            # A slow load has failed, and the next one would probably fail as slowly.
            deadline = began + SHARED_LOADS * lease
        if view is not None and pause == _FIRST_POLL and not writing and _has_read(view):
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


def _takeover_delay(lease: float, view: LoaderView | None) -> float:
    """Return the seconds for which a waiter leaves an ended lease to better successors.

    The waiters could hold the whole pool, and a successor without a connection would then be stuck.
    A writer has a connection, but its result is not stored.
    """
    step = min(_TAKEOVER_STEP, lease / 10)
    if view is None or view.writing:
        return 2 * step
    is_connected = _has_read(view) or view.is_connected
    return step if is_connected else 2 * step


def _wait_limit(lease: float, view: LoaderView | None, if_blocking: int, waited: float) -> float:
    """Return the seconds to wait. A caller that may block the loaders has ``if_blocking`` leases.

    The view may need a query to tell, so it is not asked during the call's first lease. It is asked
    from then on, because the query also keeps the caller's transaction from idling out.
    """
    if not lease or (waited >= lease and view is not None and view.blocks_loaders()):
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
    view: LoaderView,
    arrival: Arrival,
    compressor: Any,
) -> Any:
    """Run or await one load for the waiters whose transactions are too old to fill the cache."""
    handoff = Handoff(io, changes.of_waiters(key), successor_lease=_SUCCESSOR_LEASES * lease)
    is_down = await is_upstream_down(io, key)

    def max_wait() -> float:
        return lease if is_down else _wait_limit(lease, view, 1, io.now() - arrival.at)

    received = await handoff.receive(arrival, lease, max_wait)
    if received is not None and (value := serializer.loads(key, received, MISSING)) is not MISSING:
        return value
    try:
        value, data = await run_load(io, key, load, lease, compressor)
        if not view.has_written():
            await handoff.send(data, min(arrival.began, io.now() - (view.age() or 0)))
    except Exception, cancelled:
        await handoff.release()
        raise
    except BaseException as error:
        await release_if_interrupted(io, error, handoff.release)
        raise
    await handoff.release()
    return value


def _warn_uncommitted(view: LoaderView) -> None:
    message = "get_or_set() did not store a value, because %s"
    if message not in _warned:
        _warned.add(message)
        log.warning(message, view._explain_writes(), stack_info=True)  # noqa: SLF001


async def _check_load(io: Port, key: str, view: LoaderView) -> Arrival | None:
    """Return the proof that a loader read only committed rows, from after the key's last change."""
    if view.has_written():
        if len(_unstored) >= _MAX_UNSTORED:
            _unstored.clear()
        _unstored.add(key)
        _warn_uncommitted(view)
        return None
    return await _check_age(io, key, view)


def _has_read(view: LoaderView) -> bool:
    return view.age() is not None or view._earlier_reads() is not None  # noqa: SLF001


async def _check_age(io: Port, key: str, view: LoaderView) -> Arrival | None:
    """Return the proof that a transaction or request has missed no change of the key."""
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
    patterns = await missed_scopes(io, record, commands.get(record), reads, str)
    return patterns is None or any(changes.may_match(pattern, key) for pattern in patterns)


# -- Slow failed loads, which are counted so that callers do not queue for an upstream that is down.
#
# A load is slow if it outlasts its lease. Quicker loads send no command here. The count only shortens
# waits, so every error of the server is ignored.


async def run_load(
    io: Port, key: str, load: Callable[[], object], lease: float, compressor: object
) -> tuple[object, bytes]:
    """Return a loader's value and its bytes. A slow failure counts, and a slow success resets."""
    began = io.now()
    try:
        value = await io.call(load)
        data = serializer.dumps(key, value, compressor)  # This evaluates a lazy queryset.
    except Exception:
        if 0 < lease <= io.now() - began:
            await _try(io, COUNT_FAILURE((changes.of_failures(key),), (REMEMBER_MS,)))
        raise
    if 0 < lease <= io.now() - began:
        await _try(io, command("DEL", changes.of_failures(key), resend=True))
    return value, data


async def is_upstream_down(io: Port, key: str) -> bool:
    """Return whether the key's last two slow loads have failed, the second within a minute."""
    return await _try(io, command("GET", changes.of_failures(key), resend=True)) >= _DOWN_AFTER


async def _try(io: Port, call: Call[Any]) -> int:
    with contextlib.suppress(FencepostError), with_fallback():
        return int(await io.run(call) or 0)
    return 0
