"""Examines what only the database can show: privileges, indexes, counts and MySQL's settings."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from functools import partial
from typing import Any, Final

from sqlalchemy import Connection, Table, false, inspect, literal, select, text, union
from sqlalchemy.exc import DBAPIError

from fencepost.errors import Refused
from fencepost.likes.sql.checks.audit import count_rows, wrong_columns
from fencepost.likes.sql.mapping.charsets import unstorable
from fencepost.likes.sql.mapping.ids import holds_uuids
from fencepost.likes.sql.mapping.kinds import KindColumn
from fencepost.likes.sql.mapping.lookup import rows_in
from fencepost.likes.sql.mapping.tables import LikeTables
from fencepost.likes.sql.reading.kinds import count_kinds
from fencepost.likes.sql.schema import SCHEMA, poisoned
from fencepost.likes.sql.schema.dead_letters import extra_schemas
from fencepost.likes.store import Ids
from fencepost.sql import controls, dialects, failures, fence
from fencepost.sql.roles import Access, check_access, check_writable, schema_access
from fencepost.sql.types import exact_collation

log = logging.getLogger("fencepost.likes")
_UNDEFINED_OPERATOR: Final = "42883"
_SAMPLE: Final = 10
_MAX_SAMPLED_COUNT: Final = 10_000
_MAX_SAMPLED_KINDS: Final = 200
_CONFUSABLE: Final = ("👍", "🎉", "a", "A")
_COMPLETE_CHARSETS: Final = ("utf8mb4", "UTF8", None)

_STORAGE_ENGINE = text(
    "SELECT engine FROM information_schema.tables JOIN information_schema.engines USING (engine) "
    "WHERE table_schema = COALESCE(:schema, DATABASE()) AND table_name = :table "
    "AND transactions = 'NO'"
)
_COLLATION = text(
    "SELECT collation_name FROM information_schema.columns "
    "WHERE table_schema = COALESCE(:schema, DATABASE()) AND table_name = :table "
    "AND column_name = :column"
)


def write_problems(connection: Connection, tables: LikeTables, ids: Ids) -> list[str]:
    """Describe each reason why the connection's role could not flush likes, with its remedy."""
    items, likes = tables.items, tables.likes
    row = tuple(column.name for column in (*tables.written, *tables.where))
    needed = [
        Access(items, "SELECT", (tables.item.name,)),
        Access(likes, "SELECT", row),
        Access(likes, "INSERT", tuple(c.name for c in (*tables.written, *tables.values))),
        *schema_access(fence.SCHEMA, SCHEMA, *extra_schemas(ids)),
    ]
    if (counts := tables.counts) is not None:
        on_update = [c.name for c in counts.item.table.c if c.onupdate is not None]
        names = [column.name for column in counts.columns]
        needed[0] = Access(items, "SELECT", (tables.item.name, *names))
        needed.insert(1, Access(items, "UPDATE", (*names, *on_update)))
    marks = tuple(column.name for column in tables.on_unlike)
    needed.append(Access(likes, "UPDATE", marks) if marks else Access(likes, "DELETE"))
    if connection.dialect.name == "postgresql":  # SELECT ... FOR UPDATE requires these.
        needed += [Access(table, "UPDATE") for table in ([likes] if counts else [items, likes])]
    try:
        check_kinds(connection, tables, ids)
        if tables.kinds is not None and tables.keys.read(connection).conflict is not None:
            needed.append(Access(likes, "UPDATE", row[2:]))  # A switch keeps its row.
        problems = [*check_writable(connection), *check_access(connection, needed)]
    except DBAPIError as error:  # A database may hide its catalog and still accept every flush.
        if error.connection_invalidated:
            raise
        connection.rollback()
        return [f"Its role could not be checked: {error.orig}"]
    if not problems:
        try:  # These are only warnings, so a table that cannot be read yet is no error.
            for examine in (_examine_join, _examine_tables, _examine_indexes, _examine_charset):
                controls.attempt(connection, partial(examine, connection, tables))
            if tables.kinds is not None:
                for check in (_examine_totals, _examine_collation):
                    controls.attempt(connection, partial(check, connection, tables, tables.kinds))
        except controls.TransactionLost as lost:
            raise lost.error from None
    return [f"{problem.text} {problem.fix}" for problem in problems]


def _examine_join(connection: Connection, tables: LikeTables) -> None:
    """Warn if the declared types of the item columns are not those in the database."""
    try:
        connection.execute(select(tables.item).where(tables.of_item).limit(0))
    except DBAPIError as error:
        if failures.sqlstate(error) == _UNDEFINED_OPERATOR:
            log.warning(
                "every read will fail, because the database cannot compare %s with %s; declare both "
                "with the types that their columns have. %s",
                *(tables.like_item, tables.item, failures.message(error)),
            )
        raise


def _examine_tables(connection: Connection, tables: LikeTables) -> None:
    """Warn about a missing unique key, and about a wrong count among a few items."""
    tables.keys.read(connection)
    if tables.count is None:
        return
    newest = select(tables.item).order_by(tables.item.desc()).limit(_SAMPLE)
    liked = select(tables.like_item).where(tables.is_like).limit(_SAMPLE)
    items = {*connection.scalars(newest), *connection.scalars(liked)} - {None}
    query = select(tables.item, tables.count_or_zero)
    small = query.where(tables.count_or_zero <= _MAX_SAMPLED_COUNT)
    counts = dict(rows_in(connection, small, tables.item, [*items]))
    for item, rows in count_rows(connection, tables, [*counts]).items():
        if rows != counts[item]:
            log.warning(
                "%s is %d for item %r, but the table %s has %d likes of it. If some of its rows "
                "are not likes, give the store where=. If the count is wrong, call repair()",
                *(tables.count, counts[item], item, tables.likes.name, rows),
            )
            return


def _examine_totals(connection: Connection, tables: LikeTables, kinds: KindColumn) -> None:
    """Warn about a wrong column among the newest items."""
    if tables.totals is None or not tables.totals.columns:
        return
    newest = select(tables.item, *tables.totals.columns).order_by(tables.item.desc()).limit(_SAMPLE)
    small = [
        item
        for item, *numbers in connection.execute(newest)
        if all(abs(number or 0) <= _MAX_SAMPLED_COUNT for number in numbers)
    ]
    tallies = count_kinds(connection, tables, kinds, small)
    for item, columns in wrong_columns(connection, tables, tallies).items():
        name, right, stored = columns[0]
        log.warning(
            "%s.%s is %s for item %r, but its rows in the table %s give %d. If some of them are not "
            "reactions, give the store where=. If the column is wrong, call repair()",
            *(tables.items.name, name, stored, item, tables.likes.name, right),
        )
        return


def _examine_charset(connection: Connection, tables: LikeTables) -> None:
    """Warn if the connection cannot carry every kind or user id that the store accepts."""
    samples: list[str] = []
    if tables.kinds is not None and tables.kinds.stored_type is str:
        samples += map(str, _sample_kinds(tables.kinds))
    if tables.user_ids.kind is str and not holds_uuids(tables.like_user):
        samples += _CONFUSABLE
    if not (lost := unstorable(connection, poisoned.c.member, samples)):
        return
    if dialects.is_mysql(connection.dialect):
        query = "SELECT @@character_set_client, @@character_set_connection, @@character_set_results"
        fix = "connect with charset=utf8mb4, and use utf8mb4 for the columns too"
    else:
        query = "SELECT current_setting('server_encoding'), current_setting('client_encoding')"
        fix = "use UTF8 as the database's encoding and as client_encoding"
    names = connection.exec_driver_sql(query).one()
    if narrow := [name for name in names if name not in _COMPLETE_CHARSETS]:
        log.warning(
            "the connection's character set is %s, which cannot store %a, so a change of the table "
            "%s with such a character would be dead-lettered; %s",
            *(narrow[0], min(lost), tables.likes.name, fix),
        )


def _sample_kinds(kinds: KindColumn) -> Sequence[Any]:
    if kinds.is_text and not kinds.listed:
        return _CONFUSABLE
    return kinds.samples()[:_MAX_SAMPLED_KINDS]


def _examine_collation(connection: Connection, tables: LikeTables, kinds: KindColumn) -> None:
    """Warn if the kind column cannot store some kinds, or if a unique key takes two for equal."""
    if not kinds.is_text:
        return
    column = kinds.column
    # A kind that the connection cannot carry shows nothing about the column.
    unsent = unstorable(connection, poisoned.c.member, map(str, _sample_kinds(kinds)))
    samples = [kind for kind in _sample_kinds(kinds) if unsent.isdisjoint(str(kind))]
    is_mysql = dialects.is_mysql(connection.dialect)
    exact = exact_collation(connection.dialect) if is_mysql else "an exact one"
    # The empty first part gives the column's collation to the others.
    parts = [
        select(column).where(false()),
        *(select(literal(kind, column.type)) for kind in samples),
    ]
    try:
        distinct = connection.scalars(union(*parts)).all()
    except DBAPIError as error:
        if failures.is_charset_mismatch(error):
            log.warning(
                "the character set of %s cannot store every kind, so such reactions would be "
                "dead-lettered; change its collation to %s",
                *(column, exact),
            )
        raise
    lost = [kind for kind in samples if kind not in distinct]
    if lost and any(column.name in names for names, _ in tables.keys.known):
        log.warning(
            "the collation of %s takes %r for another kind, so the unique key cannot hold both for "
            "one item and user. The second would be dead-lettered; change the collation to %s",
            *(column, lost[0], exact),
        )


def _examine_indexes(connection: Connection, tables: LikeTables) -> None:
    """Warn if the database must scan the like table to find the likes of one item."""
    inspector, likes, item = inspect(connection), tables.likes, tables.like_item.name
    location = likes.name, connection.schema_for_object(likes)
    fixed = {column.name for column in tables.where}  # Every query gives these one value.

    def finds_item(columns: Sequence[str | None]) -> bool:
        return next((name for name in columns if name not in fixed), None) == item

    if finds_item(inspector.get_pk_constraint(*location)["constrained_columns"]):
        return
    indexes = inspector.get_indexes(*location, include_auto_indexes=True)
    if not any(finds_item(index["column_names"]) for index in indexes):
        log.warning(
            "the table %s has no index that starts with %s, so loading an item scans the whole "
            "table; create an index on (%s, %s)",
            *(likes.name, item, item, tables.like_user.name),
        )


def check_kinds(connection: Connection, tables: LikeTables, ids: Ids) -> None:
    """Raise ``Refused`` if a store with kinds would accept reactions that it cannot save."""
    if (kinds := tables.kinds) is None:
        return
    if kinds.multiple and tables.keys.read(connection).one_kind:
        raise Refused(
            f"a unique key of the table {tables.likes.name} allows one row per item and user; "
            f"remove multiple=True, or add {kinds.column.name} to that key"
        )
    if kinds.removed is not None and _withdrawals_collide(connection, tables):
        raise Refused(
            f"a unique key of the table {tables.likes.name} includes {kinds.column.name}, so it allows "
            "only one withdrawn reaction per item and user; remove on_unlike=, or let it write None"
        )
    for schema in extra_schemas(ids):
        if missing := schema.missing(connection):
            raise Refused(
                f"reactions need the table {missing[0]}; call the store's create_tables(), or run "
                "`fencepost db upgrade` (in Django, `manage.py migrate`)"
            )


def _withdrawals_collide(connection: Connection, tables: LikeTables) -> bool:
    """Return whether a user can get several rows, which ``on_unlike`` would give the same key."""
    if tables.keys.read(connection).conflict is not None:
        return False
    unchanged = tables.where.keys() - tables.on_unlike.keys()
    fixed = {column.name for column in (*tables.identity, *unchanged)}
    return any(names <= fixed and predicate is None for names, predicate in tables.keys.known)


def check_mysql_tables(connection: Connection, tables: LikeTables) -> None:
    """Reject tables without transactions, and warn if distinct user ids can collide.

    Raises:
        Refused: A table uses a storage engine such as MyISAM.
    """
    for table in (tables.items, tables.likes):
        if engine := connection.scalar(_STORAGE_ENGINE, _location(connection, table)):
            raise Refused(
                f"the table {table.name} uses {engine}, which has no transactions; convert it to InnoDB"
            )
    user = tables.like_user
    collation = connection.scalar(
        _COLLATION, {**_location(connection, tables.likes), "column": user.name}
    )
    if collation and collation.endswith("_ci") and not holds_uuids(user):
        log.warning(
            "%s has the collation %s, so it cannot hold likes of both 'Ann' and 'ann' for one item. "
            "The second would be dead-lettered. Pass each user id in one spelling, or use %s",
            user,
            collation,
            exact_collation(connection.dialect),
        )


def _location(connection: Connection, table: Table) -> dict[str, Any]:
    return {"schema": connection.schema_for_object(table), "table": table.name}
