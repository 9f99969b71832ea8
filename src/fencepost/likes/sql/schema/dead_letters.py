"""The table of dead letters, which holds the newest rejected change per item and user.

A like by a deleted user must neither block its batch nor vanish, so it is recorded in the transaction
that flushes the rest. The transaction that saves a newer change deletes the record.

A change may have been rejected for a character that this table cannot receive either. Only such a
value is stored in an ASCII spelling, so a lookup by id tries both spellings.
"""

import functools
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final

from sqlalchemy import ColumnElement, Connection, Select, Table, bindparam, delete, func, select

from fencepost.likes.kinds import kinds_of
from fencepost.likes.pending import read_change, write_change
from fencepost.likes.records import change_in, new_change, new_dead_letter
from fencepost.likes.sql.mapping import charsets
from fencepost.likes.sql.mapping.ids import rows_in
from fencepost.likes.sql.schema import poisoned
from fencepost.likes.store import MAX_DEAD_LETTERS, Change, DeadLetter, Id, Ids, ItemBatch
from fencepost.sql import dialects, idle
from fencepost.sql.migrations import Schema

KEPT_MAX: Final = MAX_DEAD_LETTERS
"""The maximum number of dead letters per like cache. Further rejected changes stay in the journal."""

_KEYS: Final = ["scope", "item", "member"]
_REASON_LENGTH: Final = 300

type _Changes = Mapping[Id, Collection[Change]]


def extra_schemas(ids: Ids) -> list[Schema]:
    """Return the schemas that a store needs beside those of every like store."""
    if kinds_of(ids) is None:
        return []
    from fencepost.likes.sql.schema.reactions import SCHEMA  # It imports the MySQL dialect.

    return [SCHEMA]


def table_of(ids: Ids) -> Table:
    """Return the table of a store's dead letters."""
    return next((schema.tables[0] for schema in extra_schemas(ids)), poisoned)


class DeadLetterRows:
    """The dead letters of the like cache ``scope``, in a connection's transaction."""

    def __init__(self, connection: Connection, ids: Ids, scope: str) -> None:
        self._connection = connection
        self._ids = ids
        self._scope = scope
        self._table = table_of(ids)

    def record(self, poison: Sequence[DeadLetter], limited: bool = True) -> tuple[DeadLetter, ...]:
        """Store as many dead letters as fit, one per item and user. Return all with ``kept`` set.

        Changes that cannot stay in the journal must not be ``limited``.
        """
        if not poison:
            return ()
        connection, table = self._connection, self._table
        count = select(func.count()).where(table.c.scope == self._scope)
        room = max(KEPT_MAX - connection.execute(count).scalar_one(), 0) if limited else len(poison)
        at = time.time()
        rows = [self._row(letter, at) for letter in poison[:room]]
        if rows:
            self._delete_encoded(rows)
            _make_storable(connection, table, rows)
            values = [name for name in rows[0] if name not in _KEYS]
            idle.execute_many(connection, dialects.upsert(connection, table, _KEYS, values), rows)
        return tuple(replace(letter, kept=n < room, at=at) for n, letter in enumerate(poison))

    def read(self, limit: int, pair: tuple[Id, Id] | None) -> list[DeadLetter]:
        """Return dead letters, newest first, optionally only that of one (item, user) pair."""
        c = self._table.c
        query = self._select_all().order_by(c.at_us.desc(), c.item, c.member).limit(limit)
        if pair is not None:
            query = query.where(
                self._has_key(c.item, self._ids.item_key(pair[0])),
                self._has_key(c.member, self._ids.user_key(pair[1])),
            )
        return _parse(self._ids, self._connection.execute(query))

    def forget(self, item: Id | None, user: Id | None) -> None:
        """Delete the dead letters of an item, or of a user if ``item`` is None."""
        c = self._table.c
        if item is None:
            condition = self._has_key(c.member, self._ids.user_key(user))
        else:
            condition = self._has_key(c.item, self._ids.item_key(item))
        self._connection.execute(delete(self._table).where(c.scope == self._scope, condition))

    def of_changes(self, changes: _Changes) -> list[tuple[DeadLetter, Change]]:
        """Return each change whose item and user have a dead letter, after that dead letter."""
        # Nearly every flush ends here, so this query takes no list of items.
        found = self._connection.execute(_any_of_scope(self._table), {"of_scope": self._scope})
        if found.first() is None:
            return []
        by_pair = {
            (item, change.user): change for item, batch in changes.items() for change in batch
        }
        return [
            (letter, by_pair[letter.item, letter.user])
            for letter in self._of_items(changes)
            if (letter.item, letter.user) in by_pair
        ]

    def supersede(self, saved: _Changes) -> None:
        """Delete the dead letters that the saved changes have made obsolete."""
        self.discard(old for old, new in self.of_changes(saved) if old.version <= new.version)

    def discard(self, letters: Iterable[DeadLetter]) -> None:
        """Delete exactly these versions of dead letters."""
        rows = [
            self._key(letter) | {"epoch": letter.version[0], "seq": letter.version[1]}
            for letter in letters
        ]
        if rows:
            self._delete([row | key for row, key in self._with_spellings(rows)])

    def recorded_earlier(
        self, batches: Sequence[ItemBatch], current: Sequence[DeadLetter] = ()
    ) -> tuple[DeadLetter, ...]:
        """Return the batch's changes that an earlier commit dead-lettered, except ``current`` ones.

        They are still in the journal if that flusher died before acknowledging its commit.
        """
        recorded = self._of_items(batch.item for batch in batches)
        claimed = {
            (batch.item, change.user, change.version)
            for batch in batches
            for change in batch.changes
        }
        claimed -= {(change.item, change.user, change.version) for change in current}
        return tuple(
            change for change in recorded if (change.item, change.user, change.version) in claimed
        )

    def _key(self, letter: DeadLetter) -> dict[str, Any]:
        item = self._ids.item_key(letter.item)
        return {"scope": self._scope, "item": item, "member": self._ids.user_key(letter.user)}

    def _row(self, letter: DeadLetter, at: float) -> dict[str, Any]:
        change = letter.liked if self._table is poisoned else write_change(change_in(letter))
        return self._key(letter) | {
            _change_column(self._table).name: change,
            "epoch": letter.version[0],
            "seq": letter.version[1],
            "reason": letter.reason,
            "at_us": int(at * 1e6),
        }

    def _delete_encoded(self, rows: list[dict[str, Any]]) -> None:
        """Delete the rows' predecessors that have an encoded id, which the upsert might not replace."""
        others = [
            key
            for row, key in self._with_spellings(rows)
            if (key["item"], key["member"]) != (row["item"], row["member"])
        ]
        self._delete(others)

    def _with_spellings(
        self, rows: list[dict[str, Any]]
    ) -> list[tuple[dict[str, Any], dict[str, Any]]]:
        """Return each row with its key in each spelling of its item and its user."""
        items = self._spellings(self._table.c.item, {row["item"] for row in rows})
        members = self._spellings(self._table.c.member, {row["member"] for row in rows})
        return [
            (row, {"scope": self._scope, "item": item, "member": member})
            for row in rows
            for item in items[row["item"]]
            for member in members[row["member"]]
        ]

    def _spellings(self, column: ColumnElement[Any], keys: Collection[str]) -> dict[str, list[str]]:
        """Return the spellings of each key that the connection can look for."""
        lost = charsets.unstorable(self._connection, column, keys)
        return {
            key: sorted(filter(lost.isdisjoint, {key, charsets.encode_key(key)})) for key in keys
        }

    def _has_key(self, column: ColumnElement[Any], key: str) -> ColumnElement[bool]:
        return column.in_(self._spellings(column, [key])[key])

    def _delete(self, rows: list[dict[str, Any]]) -> None:
        if rows:
            same = (self._table.c[name] == bindparam(name) for name in rows[0])
            idle.execute_many(self._connection, delete(self._table).where(*same), rows)

    def _select_all(self) -> Select[Any]:
        c = self._table.c
        columns = (c.item, c.member, _change_column(self._table), c.epoch, c.seq, c.reason, c.at_us)
        return select(*columns).where(c.scope == self._scope)

    def _of_items(self, items: Iterable[Id]) -> list[DeadLetter]:
        """Return the dead letters of items whose ids the connection has already sent in this flush."""
        keys = {*map(self._ids.item_key, items)}
        spellings = sorted({*keys, *map(charsets.encode_key, keys)})
        rows = rows_in(self._connection, self._select_all(), self._table.c.item, spellings)
        return _parse(self._ids, rows)


def _make_storable(connection: Connection, table: Table, rows: list[dict[str, Any]]) -> None:
    """Replace each value that the connection cannot store."""
    encoders: dict[str, Callable[[str], str]] = {
        "item": charsets.encode_key,
        "member": charsets.encode_key,
    }
    if table is not poisoned:
        encoders["reaction"] = charsets.encode
    for name, encode in encoders.items():
        lost = charsets.unstorable(connection, table.c[name], (row[name] for row in rows))
        for row in rows:
            if not lost.isdisjoint(row[name]):
                row[name] = encode(row[name])
    lost = charsets.unstorable(connection, table.c.reason, (row["reason"] for row in rows))
    escapes = {ord(character): character.encode("unicode_escape").decode() for character in lost}
    for row in rows:
        row["reason"] = row["reason"].translate(escapes)[:_REASON_LENGTH]
    long = [row for row in rows if len(row["reason"].encode()) > _REASON_LENGTH]
    if long and _limits_bytes(connection):
        for row in long:
            row["reason"] = row["reason"].encode()[:_REASON_LENGTH].decode(errors="ignore")


def _limits_bytes(connection: Connection) -> bool:
    """Return whether the length of a VARCHAR counts bytes instead of characters."""
    if connection.dialect.name != "postgresql":
        return False
    return connection.exec_driver_sql("SHOW server_encoding").scalar() == "SQL_ASCII"


def _change_column(table: Table) -> ColumnElement[Any]:
    return table.c.liked if table is poisoned else table.c.reaction


@functools.cache
def _any_of_scope(table: Table) -> Select[Any]:
    return select(table.c.item).where(table.c.scope == bindparam("of_scope")).limit(1)


def _parse(ids: Ids, rows: Iterable[Any]) -> list[DeadLetter]:
    letters = []
    for item, user, stored, epoch, seq, reason, at_us in rows:
        rejected = read_change(charsets.decode(stored)) if isinstance(stored, str) else stored
        change = new_change(ids.user_id(charsets.decode_key(user)), rejected, (epoch, seq))
        item_id = ids.item_id(charsets.decode_key(item))
        letters.append(new_dead_letter(item_id, change, reason, at=at_us / 1e6))
    return letters
