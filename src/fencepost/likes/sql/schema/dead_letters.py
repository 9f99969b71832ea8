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


def extra_schemas(ids: Ids) -> list[Schema]:
    """Return the schemas that a store needs beside those of every like store."""
    if kinds_of(ids) is None:
        return []
    from fencepost.likes.sql.schema.reactions import SCHEMA  # It imports the MySQL dialect.

    return [SCHEMA]


def record(
    connection: Connection,
    ids: Ids,
    scope: str,
    poison: Sequence[DeadLetter],
    *,
    limited: bool = True,
) -> tuple[DeadLetter, ...]:
    """Store as many dead letters as fit, one per item and user. Return all with ``kept`` set.

    Changes that cannot stay in the journal must not be ``limited``.
    """
    if not poison:
        return ()
    table = table_of(ids)
    count_query = select(func.count()).where(table.c.scope == scope)
    room = (
        max(KEPT_MAX - connection.execute(count_query).scalar_one(), 0) if limited else len(poison)
    )
    at = time.time()
    rows = [
        {
            "scope": scope,
            "item": ids.item_key(change.item),
            "member": ids.user_key(change.user),
            _change_column(table).name: change.liked
            if table is poisoned
            else write_change(change_in(change)),
            "epoch": change.version[0],
            "seq": change.version[1],
            "reason": change.reason,
            "at_us": int(at * 1e6),
        }
        for change in poison[:room]
    ]
    if rows:
        _delete_encoded(connection, table, rows)
        _make_storable(connection, table, rows)
        values = [name for name in rows[0] if name not in _KEYS]
        idle.execute_many(connection, dialects.upsert(connection, table, _KEYS, values), rows)
    return tuple(replace(change, kept=index < room, at=at) for index, change in enumerate(poison))


def _delete_encoded(connection: Connection, table: Table, rows: list[dict[str, Any]]) -> None:
    """Delete the rows' predecessors that have an encoded id, which the upsert might not replace."""
    others = [
        {"scope": row["scope"], "item": item, "member": member}
        for row, item, member in _with_spellings(connection, table, rows)
        if (item, member) != (row["item"], row["member"])
    ]
    _delete(connection, table, others)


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


def read(
    connection: Connection, ids: Ids, scope: str, limit: int, pair: tuple[Id, Id] | None
) -> list[DeadLetter]:
    """Return dead letters, newest first, optionally only that of one (item, user) pair."""
    table = table_of(ids)
    c = table.c
    newest = c.at_us.desc(), c.item, c.member
    query = _select_all(table, scope).order_by(*newest).limit(limit)
    if pair is not None:
        query = query.where(
            _has_key(connection, c.item, ids.item_key(pair[0])),
            _has_key(connection, c.member, ids.user_key(pair[1])),
        )
    return _parse(ids, connection.execute(query))


def forget(connection: Connection, ids: Ids, scope: str, item: Id | None, user: Id | None) -> None:
    """Delete the dead letters of an item, or of a user if ``item`` is None."""
    table = table_of(ids)
    c = table.c
    if item is None:
        condition = _has_key(connection, c.member, ids.user_key(user))
    else:
        condition = _has_key(connection, c.item, ids.item_key(item))
    connection.execute(delete(table).where(c.scope == scope, condition))


def of_changes(
    connection: Connection, ids: Ids, scope: str, changes: Mapping[Id, Collection[Change]]
) -> list[tuple[DeadLetter, Change]]:
    """Return each change whose item and user have a dead letter, after that dead letter."""
    table = table_of(ids)
    # Nearly every flush ends here, so this query takes no list of items.
    if connection.execute(_any_of_scope(table), {"of_scope": scope}).first() is None:
        return []
    by_pair = {(item, change.user): change for item, batch in changes.items() for change in batch}
    return [
        (letter, by_pair[letter.item, letter.user])
        for letter in _of_items(connection, ids, scope, changes)
        if (letter.item, letter.user) in by_pair
    ]


def supersede(
    connection: Connection, ids: Ids, scope: str, saved: Mapping[Id, Collection[Change]]
) -> None:
    """Delete the dead letters that the saved changes have made obsolete."""
    found = of_changes(connection, ids, scope, saved)
    discard(connection, ids, scope, (old for old, new in found if old.version <= new.version))


def discard(connection: Connection, ids: Ids, scope: str, letters: Iterable[DeadLetter]) -> None:
    """Delete exactly these versions of dead letters."""
    rows = [
        {
            "scope": scope,
            "item": ids.item_key(letter.item),
            "member": ids.user_key(letter.user),
            "epoch": letter.version[0],
            "seq": letter.version[1],
        }
        for letter in letters
    ]
    if rows:
        table = table_of(ids)
        spelled = [
            row | {"item": item, "member": member}
            for row, item, member in _with_spellings(connection, table, rows)
        ]
        _delete(connection, table, spelled)


def recorded_earlier(
    connection: Connection,
    ids: Ids,
    scope: str,
    batches: Sequence[ItemBatch],
    current: Sequence[DeadLetter] = (),
) -> tuple[DeadLetter, ...]:
    """Return the batch's changes that an earlier commit dead-lettered, except those in ``current``.

    They are still in the journal if that flusher died before acknowledging its commit.
    """
    recorded = _of_items(connection, ids, scope, (batch.item for batch in batches))
    claimed = {
        (batch.item, change.user, change.version) for batch in batches for change in batch.changes
    }
    claimed -= {(change.item, change.user, change.version) for change in current}
    return tuple(
        change for change in recorded if (change.item, change.user, change.version) in claimed
    )


def table_of(ids: Ids) -> Table:
    """Return the table of a store's dead letters."""
    return next((schema.tables[0] for schema in extra_schemas(ids)), poisoned)


def _change_column(table: Table) -> ColumnElement[Any]:
    return table.c.liked if table is poisoned else table.c.reaction


@functools.cache
def _any_of_scope(table: Table) -> Select[Any]:
    return select(table.c.item).where(table.c.scope == bindparam("of_scope")).limit(1)


def _select_all(table: Table, scope: str) -> Select[Any]:
    c = table.c
    columns = (c.item, c.member, _change_column(table), c.epoch, c.seq, c.reason, c.at_us)
    return select(*columns).where(c.scope == scope)


def _spellings(
    connection: Connection, column: ColumnElement[Any], keys: Collection[str]
) -> dict[str, list[str]]:
    """Return the spellings of each key that the connection can look for."""
    lost = charsets.unstorable(connection, column, keys)
    return {key: sorted(filter(lost.isdisjoint, {key, charsets.encode_key(key)})) for key in keys}


def _with_spellings(
    connection: Connection, table: Table, rows: list[dict[str, Any]]
) -> list[tuple[dict[str, Any], str, str]]:
    """Return each row with each spelling of its item and its user."""
    items = _spellings(connection, table.c.item, {row["item"] for row in rows})
    members = _spellings(connection, table.c.member, {row["member"] for row in rows})
    return [
        (row, item, member)
        for row in rows
        for item in items[row["item"]]
        for member in members[row["member"]]
    ]


def _has_key(connection: Connection, column: ColumnElement[Any], key: str) -> ColumnElement[bool]:
    return column.in_(_spellings(connection, column, [key])[key])


def _delete(connection: Connection, table: Table, rows: list[dict[str, Any]]) -> None:
    if rows:
        same = (table.c[name] == bindparam(name) for name in rows[0])
        idle.execute_many(connection, delete(table).where(*same), rows)


def _of_items(
    connection: Connection, ids: Ids, scope: str, items: Iterable[Id]
) -> list[DeadLetter]:
    """Return the dead letters of items whose ids the connection has already sent in this flush."""
    table = table_of(ids)
    keys = {*map(ids.item_key, items)}
    spellings = sorted({*keys, *map(charsets.encode_key, keys)})
    return _parse(ids, rows_in(connection, _select_all(table, scope), table.c.item, spellings))


def _parse(ids: Ids, rows: Iterable[Any]) -> list[DeadLetter]:
    letters = []
    for item, user, stored, epoch, seq, reason, at_us in rows:
        rejected = read_change(charsets.decode(stored)) if isinstance(stored, str) else stored
        change = new_change(ids.user_id(charsets.decode_key(user)), rejected, (epoch, seq))
        item_id = ids.item_id(charsets.decode_key(item))
        letters.append(new_dead_letter(item_id, change, reason, at=at_us / 1e6))
    return letters
