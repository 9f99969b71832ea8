"""The cache operations, written once over a port for the sync API, the async API and the explorer.

Django needs entries without a TTL, counters and ``add``, which ``fencepost.cache`` does not have.
Each entry here is therefore one plain Redis string. It contains either a value or a *load marker*:
``L`` and a random token. Reads treat a marker as a miss, and ``get_or_set`` explains its purpose.
"""

import pkgutil
from collections.abc import Callable, Collection, Coroutine, Mapping, Sequence
from typing import Any, Final, Literal, TypeAlias
from urllib.parse import quote

from fencepost._core import commands
from fencepost._core.iterables import batches
from fencepost._core.outage import IndependentSteps, ScanCursor, with_fallback
from fencepost._core.script import Script, load_script
from fencepost.cache.protocol.clear_log import encode_scope, note_clear
from fencepost.cache.protocol.context import run_all
from fencepost.cache.views.requests import note_changes
from fencepost.errors import OutcomeUnknown, Refused, ServerError, Unavailable
from fencepost.integrations.django.cache import changes, serializer
from fencepost.integrations.django.cache.changes import REMEMBER_MS
from fencepost.port import Call, Port, command, script

Expiry: TypeAlias = int | Literal["never"]
"""A TTL in milliseconds. With 0, the entry expires at once."""


def read_script(name: str) -> Script[Any]:
    """Return a script of this package's ``lua`` folder. It cannot include snippets."""
    return script((pkgutil.get_data(__package__, f"lua/{name}.lua") or b"").decode())


CLAIM, SWAP, INCREMENT = map(read_script, ("claim", "swap", "increment"))
EXPIRE, REMOVE, INSPECT, FILL = map(read_script, ("expire", "remove", "inspect", "fill"))
RECORD_PATTERN: Final = load_script(__package__, "record_pattern", int, "fencepost.cache")
MISSING: Final = object()
_SCAN_PAGE: Final = 500


def entry_prefix(namespace: str) -> str:
    """Return the start of the Redis key of every entry in a namespace."""
    return f"{quote(namespace)}:django:"


def fetch(io: Port, key: str) -> Coroutine[Any, Any, bytes | None]:
    """Read an entry's bytes. This is a plain function, to save a coroutine on every hit."""
    return io.run(commands.get(key))


async def fetch_many(io: Port, keys: Sequence[str], more: Sequence[Call[Any]] = ()) -> list[Any]:
    """Read the bytes of entries, followed by the replies to ``more`` calls in the same round trip."""
    try:
        values, *replies = await run_all(io, [command("MGET", *keys, resend=True), *more])
    except Refused:  # In a cluster, the keys are in different slots.
        return await io.all([*map(commands.get, keys), *more])
    return [*values, *replies]


async def get_many[T](io: Port, keys: Mapping[str, T]) -> dict[T, Any]:
    """Return the values that exist. ``keys`` maps each Redis key to its name in the result."""
    found = {}
    for batch in batches(keys):
        for key, stored in zip(batch, await fetch_many(io, batch), strict=True):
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
    io: Port,
    values: Mapping[str, Any],
    expiry: Expiry,
    compressor: Any = None,
    loaded: Collection[str] = (),
    owners: str = "",
) -> bool:
    """Store values and return True. Nothing is written if one of them cannot be pickled.

    A transaction that has deleted one of the ``loaded`` keys deletes it again at its end, unless
    ``owners`` contains its token.
    """
    if expiry == 0:
        await delete(io, list(values))
        return True
    ttl = () if expiry == "never" else ("PX", expiry)
    is_brief = expiry != "never" and expiry < REMEMBER_MS  # It may expire before an older load.
    calls, records = [], []
    for key, value in values.items():
        data = serializer.dumps(key, value, compressor)
        if key in loaded:
            arguments = (data, expiry, owners, REMEMBER_MS if is_brief else 0)
            calls.append(FILL((key, changes.of_entry(key)), arguments))
        else:
            calls.append(command("SET", key, data, *ttl))
            if is_brief:
                records.append(_record_change(changes.of_entry(key)))
    await run_all(io, calls + records)
    if is_brief:
        note_changes(map(changes.of_entry, values))
    return True


async def add(io: Port, key: str, value: Any, expiry: Expiry, compressor: Any = None) -> bool:
    """Store a value unless the key has one. A marker or damaged bytes count as no value."""
    data, stored = serializer.dumps(key, value, compressor), b""
    while (conflict := await swap(io, key, stored, data, expiry)) is not None:
        if serializer.is_present(key, conflict):
            return False
        stored = conflict
    return True


async def replace(io: Port, key: str, value: Any, expiry: Expiry, compressor: Any = None) -> bool:
    """Store a value only if the key has one. Otherwise reject the loads in progress."""
    data, stored = serializer.dumps(key, value, compressor), await fetch(io, key)
    while stored:
        present = serializer.is_present(key, stored)
        if (stored := await swap(io, key, stored, data, expiry if present else 0)) is None:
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
        stored = await swap(io, key, stored, serializer.dumps(key, total), "keep")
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


async def delete(io: Port, keys: Sequence[str], only_loaded: bool | str = False) -> int:
    """Delete values and markers, and return the number of values.

    With ``only_loaded``, a value is deleted only if a load published it since the last deletion.
    If it is a transaction's token, that includes the ``loaded`` values of other callers' ``set_many``.
    One script deletes many keys, so that none is built again from the old value of another.
    """
    try:
        calls = [_remove(*batch, only_loaded=only_loaded) for batch in batches(keys)]
        deleted: int = sum([await io.run(call) for call in calls])
    except (Refused, ServerError) as error:  # In a cluster, the keys are in different slots.
        if isinstance(error, ServerError) and error.code != "CROSSSLOT":
            raise
        calls = [_remove(key, only_loaded=only_loaded) for key in keys]
        deleted = sum(await io.all(calls))
    except Unavailable, OutcomeUnknown:
        if len(keys) > 1:  # In a cluster, only the node of the first key has failed.
            with with_fallback():
                await io.all([_remove(key, only_loaded=only_loaded) for key in keys], True)
        raise
    if len(calls) > 1:  # Revoke what was loaded between two scripts.
        await run_all(io, [_remove(key, only_loaded=only_loaded or True) for key in keys])
    note_changes(map(changes.of_entry, keys))
    return deleted


async def delete_matching(
    io: Port, pattern: str, page_size: int | None = None, only_loaded: bool = False
) -> int:
    """Delete the entries that match a glob pattern, and return the number of values.

    One scan finds every earlier load, because a key exists without a gap from claim to publication.
    ``only_loaded`` is as in ``delete()``.
    """
    deleted = 0

    async def remove(page: list[bytes]) -> None:
        nonlocal deleted
        calls = [_remove(key.decode(), remember_ms=0, only_loaded=only_loaded) for key in page]
        deleted += sum(await run_all(io, calls))

    with IndependentSteps() as steps:
        with steps.step():
            record = changes.of_namespace(pattern)
            scope = encode_scope(pattern)
            await io.run(RECORD_PATTERN((record,), (REMEMBER_MS, scope)))
            note_clear(record, scope)
        await steps.scan(io, pattern, page_size or _SCAN_PAGE, remove)
    return deleted


async def list_keys(io: Port, cursor: ScanCursor, pattern: str, size: int | None) -> list[str]:
    """Return the next page of the matching keys, without load markers."""
    words = (cursor.position, "MATCH", pattern, "COUNT", size or _SCAN_PAGE)
    keys = [key.decode() for key in await cursor.read(io, command("SCAN", *words, resend=True))]
    ttls = await run_all(io, [INSPECT((key,)) for key in keys])
    return [key for key, ttl in zip(keys, ttls, strict=True) if ttl != -2]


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
            if await swap(io, key, stored, data, expiry) is None:
                return


def _remove(
    *keys: str, remember_ms: int = REMEMBER_MS, only_loaded: bool | str = False
) -> Call[Any]:
    names = tuple(name for key in keys for name in (key, changes.of_entry(key)))
    selection = only_loaded if isinstance(only_loaded, str) else int(only_loaded)
    return REMOVE(names, (remember_ms, selection))


def _record_change(record: str) -> Call[Any]:
    return REMOVE((record, record), (REMEMBER_MS, 0))  # Unlike SET, this works on a full server.


async def swap(
    io: Port,
    key: str,
    expected: bytes,
    data: bytes,
    expiry: Expiry | Literal["keep"],
    loaded: bool = False,
    remember_ms: int = 0,
) -> bytes | None:
    """Replace ``expected`` and return None, or return what the key contains instead.

    A ``loaded`` value is noted in the key's change record. ``remember_ms`` creates a missing record.
    """
    arguments = (expected, data, expiry, int(loaded), remember_ms)
    swapped, *stored = await io.run(SWAP((key, changes.of_entry(key)), arguments))
    return None if swapped else bytes(stored[0])
