"""Keep a journal with the database that it belongs to.

Two checks run whenever a process opens a shard.

1. The first shard's record describes the journal's database. Another database replaces it only if
   nothing is pending and no process of the current one is alive, or through ``adopt``.
2. ``bind.lua`` assigns the shard itself. It refuses while the shard has pending changes for another
   database, and otherwise ends the epoch in the same step.

The first check gives an early, clear error, but its evidence can be outdated. The second is atomic,
so a change is never saved to another database than that of the process which accepted it.
"""

from __future__ import annotations

import contextlib
import hashlib
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

import msgspec

from fencepost._core import commands
from fencepost._core.port import Port
from fencepost._core.script import Script, load_script
from fencepost._core.text import printable
from fencepost.errors import ConfigMismatch
from fencepost.journal.presence import Presence
from fencepost.journal.protocol import Shard, ensure_open, read_record, retries_exhausted

BIND: Final[Script[bytes]] = load_script(__package__, "bind", lambda reply: reply[0])
SET_OWNER: Final[Script[bytes]] = load_script(__package__, "set_owner", lambda reply: reply[0])
_MAX_NAMES: Final = 200
_REFRESH_INTERVAL: Final = 60.0


@dataclass(frozen=True, slots=True)
class Database:
    """A database's address for messages, without secrets, and other names that identify it."""

    address: str
    aliases: tuple[str, ...] = ()

    @property
    def names(self) -> list[str]:
        """A hash of each name. The last one is the least likely to depend on the process."""
        texts = (self.address, *self.aliases)
        return [hashlib.sha256(ascii(text).encode()).hexdigest()[:16] for text in texts]


class _Record(msgspec.Struct):
    """The stored description. ``retired`` has the names of a database that ``adopt`` replaced."""

    id: str = ""
    address: str = ""
    names: list[str] = []
    retired: list[str] = []


@dataclass
class Owner:
    """Checks that one journal object's database is the journal's database.

    Args:
        shards: All shards of the journal.
        identify: Returns the object's ``Database``. With None, nothing is checked.
        presence: Detects the other processes.
        bind_script: Tests substitute a mutant.
    """

    shards: Sequence[Shard]
    identify: Callable[[], Any] | None
    presence: Presence
    bind_script: Script[bytes] = BIND
    _database: Database = field(default=Database(""), init=False)
    _refresh_at: float = field(default=-math.inf, init=False)
    _admitted_as: str = field(default="", init=False)
    _rejected_by: str = field(default="", init=False)

    async def bind(self, io: Port, shard: Shard) -> bool:
        """Assign a shard to this database. Return false if that changed the shard's record.

        Raises:
            ConfigMismatch: The journal belongs to another database.
        """
        if self.identify is None:
            return True
        reply = await self._bind(io, shard, await self._admit(io), force=False)
        if reply == b"PENDING":
            raise self._mismatch("", "It has pending changes")
        return reply == b"BOUND"

    async def refresh(self, io: Port) -> None:
        """Occasionally record the database's names again, because a failover can change one."""
        if self._admitted_as and io.now() >= self._refresh_at:
            with contextlib.suppress(Exception):  # The next flush reports any lasting failure.
                await self._admit(io)

    async def verify(self, io: Port) -> None:
        """Raise ``ConfigMismatch`` if another database has taken the journal since it was opened."""
        if self._admitted_as:
            await self._admit(io)

    async def adopt(self, io: Port) -> None:
        """Assign the journal and its pending changes to this database. It is safe to repeat."""
        for shard in self.shards:
            await read_record(io, shard)  # This rejects a newer format.
            if await io.call(shard.store.epoch, shard.shard_id) == 0:
                await io.call(shard.store.raise_epoch, shard.shard_id, 0, 1)
        if self.identify is not None:
            database_id = await self._admit(io, force=True)
            for shard in self.shards:
                await self._bind(io, shard, database_id, force=True)
        for shard in self.shards:
            await ensure_open(io, shard)

    async def _bind(self, io: Port, shard: Shard, database_id: str, *, force: bool) -> bytes:
        keys = (shard.keys.epoch_record, shard.keys.due)
        return await io.run(self.bind_script(keys, (database_id, int(force))))

    async def _admit(self, io: Port, *, force: bool = False) -> str:
        """Record this database as the journal's, and return its id."""
        if self.identify is not None and io.now() >= self._refresh_at:
            self._database = await io.call(self.identify)
            self._refresh_at = io.now() + _REFRESH_INTERVAL
        first = self.shards[0]
        key = first.keys.epoch_record
        for _ in range(first.options.rounds):
            seen = await io.run(commands.read("HGET", key, "owner")) or b""
            current = msgspec.json.decode(seen or b"{}", type=_Record)
            record = await self._next_record(io, current, force)
            store = SET_OWNER((key,), (seen, msgspec.json.encode(record)))
            if record == current or await io.run(store) == b"STORED":
                self._admitted_as, self._rejected_by = record.id, ""
                self.presence.join(self._channel(record))
                return record.id
        raise retries_exhausted(first, "opening the journal")

    async def _next_record(self, io: Port, current: _Record, force: bool) -> _Record:
        names, address = self._database.names, printable(self._database.address)
        unknown = [name for name in names if name not in current.names]
        if not unknown:
            return current
        # The id stays the same if only the first shard's server has lost its data.
        own = _Record(self._admitted_as or names[-1], address, names, current.retired)
        if len(unknown) < len(names):
            # Either this is a new route to the same database, or a clone that shares one name.
            if not force and self._admitted_as != current.id and await self._is_behind(io):
                await self._reject_if_in_use(io, current)
            own.id, own.names = current.id, [n for n in current.names if n not in names] + names
            del own.names[:-_MAX_NAMES]
        elif force:
            own.retired = current.names
        elif not set(names).isdisjoint(current.retired):
            raise self._mismatch(current.address, "That database was adopted in place of this one")
        elif current.id:
            await self._reject_if_pending(io, current, own.id)
            await self._reject_if_in_use(io, current)
        elif self._rejected_by:
            raise self._mismatch(self._rejected_by, "The server has lost that record since")
        else:
            own.id = await self._surviving_id(io) or own.id
        return own

    async def _surviving_id(self, io: Port) -> str:
        """Return the id in the shards of a journal without a description, or an empty string."""
        bindings = await self._bindings(io)
        for shard, _, pending in bindings:
            if pending and not await io.call(shard.store.epoch, shard.shard_id):
                raise self._mismatch("", "It has pending changes, or was written without a gate")
        return next((bound for _, bound, _ in bindings if bound), "")

    async def _bindings(self, io: Port) -> list[tuple[Shard, str, int]]:
        """Return each shard with its database's id and its number of pending items."""
        shards = self.shards
        calls = [commands.read("HGET", shard.keys.epoch_record, "db") for shard in shards]
        replies = await io.all(calls + [commands.read("ZCARD", shard.keys.due) for shard in shards])
        ids = [(bound or b"").decode() for bound in replies[: len(shards)]]
        return list(zip(shards, ids, replies[len(shards) :], strict=True))

    async def _reject_if_pending(self, io: Port, current: _Record, own_id: str) -> None:
        if items := sum(count for _, bound, count in await self._bindings(io) if bound != own_id):
            raise self._mismatch(current.address, f"{items} items have pending changes for it")

    async def _reject_if_in_use(self, io: Port, current: _Record) -> None:
        if await self.presence.in_use(io, self._channel(current)):
            raise self._mismatch(current.address, "Processes of that database are running")

    async def _is_behind(self, io: Port) -> bool:
        """Return whether this database lacks an epoch or a flush that the journal has seen."""
        for shard in self.shards:
            record = await read_record(io, shard)
            if not record.identity:
                continue
            # The token is read before the epoch, because a new epoch resets it.
            read_fence = getattr(shard.store, "committed_fence", None)
            fence = await io.call(read_fence, shard.shard_id) if read_fence else math.inf
            epoch = await io.call(shard.store.epoch, shard.shard_id)
            if epoch is not None and (epoch, fence) < (int(record.epoch), record.committed_fence):
                return True
        return False

    def _channel(self, record: _Record) -> str:
        return f"{self.shards[0].keys.epoch_record}:{record.id}"

    def _mismatch(self, other: str, reason: str) -> ConfigMismatch:
        shard, self._rejected_by = self.shards[0], other
        command = "likes" if shard.feature == "likes" else "cache"
        return ConfigMismatch(
            f"{shard.feature} {shard.name!r}: this process uses the "
            f"{printable(self._database.address)}, but the journal belongs to another database"
            f"{other and f', the {printable(other)}'}. {reason}. Correct the database URL, or use "
            "another namespace. To move the journal to this database, run "
            f"`fencepost {command} adopt` or call adopt_database()"
        )
