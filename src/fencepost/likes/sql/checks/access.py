"""Examines what only the database can show: privileges, indexes, counts and MySQL's settings."""

import json
import logging
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import zip_longest
from typing import Any, Final

from sqlalchemy import Connection, Table, func, inspect, select, text, true
from sqlalchemy.exc import DBAPIError

from fencepost.errors import Refused
from fencepost.likes.sql.checks.audit import Drift, find_drift, find_unfilled
from fencepost.likes.sql.mapping import charsets
from fencepost.likes.sql.mapping.charsets import unsendable
from fencepost.likes.sql.mapping.counts import may_hide_rows, qualified_name
from fencepost.likes.sql.mapping.ids import holds_uuids
from fencepost.likes.sql.mapping.kinds import KindColumn
from fencepost.likes.sql.mapping.tables import LikeTables
from fencepost.likes.sql.schema import SCHEMA
from fencepost.likes.sql.schema.dead_letters import extra_schemas
from fencepost.likes.store import Ids
from fencepost.sql import controls, dialects, failures, fence
from fencepost.sql.roles import Access, check_access, check_writable, schema_access
from fencepost.sql.types import exact_collation

type _Examine[T] = Callable[[Connection, LikeTables], Iterable[T]]
log = logging.getLogger("fencepost.likes")
_SMALL_TABLE: Final = 10_000
_MAX_SAMPLED_KINDS: Final = 200
_CONFUSABLE: Final = ("👍", "🎉", "a", "A")
_COMPLETE_CHARSETS: Final = ("utf8mb4", "UTF8", None)

_STORAGE_ENGINE = text(
    "SELECT engine FROM information_schema.tables JOIN information_schema.engines USING (engine) "
    "WHERE table_schema = COALESCE(:schema, DATABASE()) AND table_name = :table "
    "AND transactions = 'NO'"
)
_WHOLE_TABLE: Final = text(
    "SELECT CAST(t AS oid) FROM to_regclass(:table) t WHERE NOT row_security_active(t)"
)
_DEFERRED_TRIGGERS: Final = text(
    "SELECT CAST(tgname AS text), prosrc FROM pg_trigger JOIN pg_proc p ON p.oid = tgfoid "
    "WHERE tgrelid = to_regclass(:table) AND tginitdeferred AND NOT tgisinternal"
)

_POLICIES: Final = text("""
    SELECT polpermissive AS permissive, pg_get_expr(polqual, polrelid) AS condition,
        ARRAY(
            SELECT CAST(attname AS text) FROM pg_depend
            JOIN pg_attribute ON attrelid = refobjid AND attnum = refobjsubid
            WHERE classid = p.tableoid AND objid = p.oid AND refobjid = polrelid
        ) AS columns,
        (
            SELECT string_agg(pg_get_functiondef(f.oid), ' ') FROM pg_depend
            JOIN pg_proc f ON f.oid = refobjid AND f.tableoid = refclassid AND prokind = 'f'
            WHERE classid = p.tableoid AND objid = p.oid
        ) AS functions
    FROM pg_policy p
    WHERE polrelid = to_regclass(:table) AND polcmd IN ('*', 'r') AND polqual IS NOT NULL
        AND EXISTS (
            SELECT FROM unnest(polroles) r WHERE CASE WHEN r = 0 THEN true ELSE pg_has_role(r, 'USAGE') END
        )
""")
_SAMPLES: Final = text("""
    SELECT CAST(attname AS text), CASE
        WHEN typcategory IN ('N', 'S') THEN ARRAY['7']
        WHEN typcategory = 'B' THEN ARRAY['true', 'false']
        WHEN typcategory = 'D' THEN ARRAY['1970-01-01 00:00', '9000-01-01 00:00']
        WHEN typcategory = 'A' THEN ARRAY['{}']
        WHEN 'uuid' IN (typname, format_type(typbasetype, NULL)) THEN ARRAY[repeat('7', 32)]
        ELSE ARRAY(SELECT CAST(enumlabel AS text) FROM pg_enum WHERE enumtypid = t.oid)
    END
    FROM pg_attribute JOIN pg_type t ON t.oid = atttypid WHERE attrelid = to_regclass(:table)
""")
_SETTING: Final = re.compile(r"current_setting\(\s*'([^']+)'", re.IGNORECASE)
_ROLE: Final = re.compile(r"\b(current_user|current_role|session_user)\b", re.IGNORECASE)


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
        drift = drift_warnings(connection, tables)[:1]  # One repair corrects all columns.
        for warning in (*_run(connection, tables, (_read_keys, *_SETUP)), *drift):
            log.warning("%s", warning)
    return [f"{problem.text} {problem.fix}" for problem in problems]


def require_right_answers(connection: Connection, tables: LikeTables) -> None:
    """Raise ``Refused`` for the first of the ``wrong_answers``."""
    if faults := wrong_answers(connection, tables):
        raise Refused(faults[0])


def wrong_answers(connection: Connection, tables: LikeTables) -> list[str]:
    """Describe why the store would miss rows, count twice, or accept kinds that it cannot save."""
    faults = [*examine(connection, tables)]
    if tables.kinds is not None:
        faults += _run(connection, tables, _KINDS)
    if tables.counts is not None and connection.dialect.name == "postgresql":
        faults += _run(connection, tables, [_examine_deferred_triggers])
    return faults


def hiding_policies(connection: Connection, tables: LikeTables) -> list[str]:
    """Describe each table whose policies hide rows, even if the other table is missing."""
    return _run(connection, tables, [examine])


def id_of_whole_table(connection: Connection, table: Table) -> object:
    """Return the id of a table on PostgreSQL, or None if the connection sees only a tenant's rows."""
    return connection.scalar(_WHOLE_TABLE, {"table": qualified_name(connection, table)})


def setup_warnings(connection: Connection, tables: LikeTables) -> list[str]:
    """Return what ``check()`` logs about the tables' definitions, for Django's system checks."""
    tables.keys.read(connection, warn=False)
    missing_key = [] if tables.keys.known else [tables.keys.missing_key_warning("WHERE")]
    return missing_key + _run(connection, tables, (*_SETUP, _examine_user_collation))


def drift_warnings(connection: Connection, tables: LikeTables) -> list[str]:
    """Describe each of the item's columns that differs from the rows, among a few items."""
    if tables.keep_totals:
        return []
    found = _run(connection, tables, [partial(find_drift, may_scan=True)])
    return [drift.warning(tables) for drift in found]


def drift_without_scan(connection: Connection, tables: LikeTables) -> list[Drift]:
    """Return the drift that shows without reading a large like table. Each deploy waits for this."""
    if tables.keep_totals:
        return []
    return _run(connection, tables, [_find_cheap_drift])


def unfilled_column(connection: Connection, tables: LikeTables) -> str | None:
    """Return a count column that was never filled. Rows that cannot be read are no evidence."""
    return next(iter(_run(connection, tables, [find_unfilled])), None)


def _find_cheap_drift(connection: Connection, tables: LikeTables) -> list[Drift]:
    if tables.counts is None:
        return []
    is_large = select(true()).select_from(tables.likes).offset(_SMALL_TABLE).limit(1)
    if not _has_item_index(connection, tables) and connection.scalar(is_large):
        return []
    return find_drift(connection, tables, may_scan=False)


def _run[T](
    connection: Connection, tables: LikeTables, examinations: Sequence[_Examine[T]]
) -> list[T]:
    """Collect findings. A table that cannot be read yet is no error."""
    findings: list[T] = []

    def collect(examine: _Examine[T]) -> None:
        for finding in examine(connection, tables):
            findings.append(finding)  # noqa: PERF402  # An error may follow a finding.

    try:
        for examine in examinations:
            controls.attempt(connection, partial(collect, examine))
    except controls.TransactionLost as lost:
        raise lost.error from None
    return findings


def _examine_deferred_triggers(connection: Connection, tables: LikeTables) -> Iterator[str]:
    """Find a trigger that moves a count at the commit, after the flush has set it."""
    found = connection.execute(
        _DEFERRED_TRIGGERS, {"table": qualified_name(connection, tables.likes)}
    )
    for name, source in found.all():
        for column in tables.counts.columns if tables.counts else ():
            sets = rf'\b{re.escape(tables.items.name)}\b[^;]*\b{re.escape(column.name)}"?\s*='
            if re.search(sets, source, re.IGNORECASE):
                yield (
                    f"the deferred trigger {name} sets {column.name} after a flush has, so likes would "
                    "count twice; remove that column from the store's options, or make the trigger "
                    "INITIALLY IMMEDIATE"
                )


def _read_keys(connection: Connection, tables: LikeTables) -> Iterable[str]:
    """Read the unique keys, which logs once if there is none."""
    tables.keys.read(connection)
    return ()


def _examine_user_charset(connection: Connection, tables: LikeTables) -> Iterator[str]:
    """Warn if the connection cannot carry every user id. Most sites have only simple ones."""
    if tables.user_ids.kind is str and not holds_uuids(tables.like_user):
        yield from _examine_charset(connection, tables, _CONFUSABLE)


def _examine_kind_charset(connection: Connection, tables: LikeTables) -> Iterator[str]:
    if (kinds := tables.kinds) is not None and kinds.stored_type is str:
        for fault in _examine_charset(connection, tables, [*map(str, _sample_kinds(kinds))]):
            yield fault + _listing_advice(kinds)


def _listing_advice(kinds: KindColumn) -> str:
    if kinds.listed:
        return ""
    return ". If your kinds are a few plain words, you can instead list them in kinds= (KINDS in Django)"


def _examine_charset(
    connection: Connection, tables: LikeTables, samples: Sequence[str]
) -> Iterator[str]:
    if not (lost := unsendable(connection, samples)):
        return
    if dialects.is_mysql(connection.dialect):
        query = "SELECT @@character_set_client, @@character_set_connection, @@character_set_results"
        fix = "connect with charset=utf8mb4, and use utf8mb4 for the columns too"
    else:
        query = "SELECT current_setting('server_encoding'), current_setting('client_encoding')"
        fix = "use UTF8 as the database's encoding and as client_encoding"
    names = connection.exec_driver_sql(query).one()
    if narrow := [name for name in names if name not in _COMPLETE_CHARSETS]:
        yield (
            f"the connection's character set is {narrow[0]}, which cannot store {min(lost)!a}, so a "
            f"change of the table {tables.likes.name} with such a character would be dead-lettered; "
            f"{fix}"
        )


def _sample_kinds(kinds: KindColumn) -> Sequence[Any]:
    if kinds.is_text and not kinds.listed:
        return _CONFUSABLE
    return kinds.samples()[:_MAX_SAMPLED_KINDS]


def _examine_collation(connection: Connection, tables: LikeTables) -> Iterator[str]:
    """Find kinds that the column cannot store, or that a unique key takes for equal."""
    kinds = tables.kinds
    if kinds is None or not kinds.is_text:
        return
    column = kinds.column
    # A kind that the connection cannot carry shows nothing about the column.
    unsent = unsendable(connection, map(str, _sample_kinds(kinds)))
    samples = [kind for kind in _sample_kinds(kinds) if unsent.isdisjoint(str(kind))]
    try:
        lost = charsets.confused(connection, column, samples)
    except DBAPIError as error:
        if failures.is_charset_mismatch(error):
            yield (
                f"the character set of {column} cannot store every kind, so such reactions would be "
                f"dead-lettered; change its collation to {exact_collation(connection.dialect)}"
                + _listing_advice(kinds)
            )
        raise
    if not lost or not (kinds.multiple or tables.on_unlike):  # A switch replaces the only row.
        return
    tables.keys.read(connection, warn=False)
    if any(column.name in names for names, _ in tables.keys.known):
        yield (
            f"the collation of {column} takes {lost[0]!r} for another kind, so the unique key cannot "
            "hold both for one item and user. The second would be dead-lettered; "
            f"{charsets.collation_remedy(connection, column)}{_listing_advice(kinds)}"
        )


def _examine_user_collation(connection: Connection, tables: LikeTables) -> Iterator[str]:
    """Warn if distinct user ids can collide on MySQL."""
    user = tables.like_user
    collation = dialects.is_mysql(connection.dialect) and charsets.collation_of(connection, user)
    if collation and collation.endswith("_ci") and not holds_uuids(user):
        yield (
            f"{user} has the collation {collation}, so it cannot hold likes of both 'Ann' and 'ann' "
            "for one item. The second would be dead-lettered. Pass each user id in one spelling, or "
            f"use {exact_collation(connection.dialect)}"
        )


def _examine_indexes(connection: Connection, tables: LikeTables) -> Iterator[str]:
    """Warn if the database must scan the like table to find the likes of one item."""
    if not _has_item_index(connection, tables):
        item = tables.like_item.name
        yield (
            f"the table {tables.likes.name} has no index that starts with {item}, so loading an item "
            f"scans the whole table; create an index on ({item}, {tables.like_user.name})"
        )


def _has_item_index(connection: Connection, tables: LikeTables) -> bool:
    inspector, likes, item = inspect(connection), tables.likes, tables.like_item.name
    location = likes.name, connection.schema_for_object(likes)
    fixed = {column.name for column in tables.where}  # Every query gives these one value.

    def finds_item(columns: Sequence[str | None]) -> bool:
        return next((name for name in columns if name not in fixed), None) == item

    if finds_item(inspector.get_pk_constraint(*location)["constrained_columns"]):
        return True
    indexes = inspector.get_indexes(*location, include_auto_indexes=True)
    return any(finds_item(index["column_names"]) for index in indexes)


_SETUP: Final = (_examine_indexes, _examine_user_charset)
_KINDS: Final = (_examine_kind_charset, _examine_collation)


def key_faults(connection: Connection, tables: LikeTables) -> Iterator[str]:
    """Describe each unique key that would reject reactions which the store accepts."""
    if (kinds := tables.kinds) is None:
        return
    if kinds.multiple and tables.keys.read(connection).one_kind:
        yield (
            f"a unique key of the table {tables.likes.name} allows one row per item and user; "
            f"if a user may choose several kinds, add {kinds.column.name} to that key. Otherwise "
            "remove multiple=True (MULTIPLE in Django)"
        )
    if kinds.removed is not None and _withdrawals_collide(connection, tables):
        yield (
            f"a unique key of the table {tables.likes.name} includes {kinds.column.name}, so it allows "
            "only one withdrawn reaction per item and user; let on_unlike= (ON_UNLIKE in Django) write "
            "None. Without on_unlike=, a withdrawal deletes its row"
        )


def check_kinds(connection: Connection, tables: LikeTables, ids: Ids) -> None:
    """Raise ``Refused`` if a store with kinds would accept reactions that it cannot save."""
    if tables.kinds is None:
        return
    if fault := next(key_faults(connection, tables), None):
        raise Refused(fault)
    for schema in extra_schemas(ids):
        if missing := schema.missing(connection):
            raise Refused(
                f"reactions need the table {missing[0]}; call the store's create_tables(), or run "
                "`fencepost db upgrade --database URL` (in Django, `manage.py migrate`)"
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
    if fault := next(engine_faults(connection, tables), None):
        raise Refused(fault)
    for warning in _examine_user_collation(connection, tables):
        log.warning("%s", warning)


def engine_faults(connection: Connection, tables: LikeTables) -> Iterator[str]:
    """Describe each table of MySQL whose storage engine has no transactions."""
    for table in (tables.items, tables.likes):
        if engine := connection.scalar(_STORAGE_ENGINE, _location(connection, table)):
            yield f"the table {table.name} uses {engine}, which has no transactions; convert it to InnoDB"


def _location(connection: Connection, table: Table) -> dict[str, Any]:
    return {"schema": connection.schema_for_object(table), "table": table.name}


# -- The rows that PostgreSQL's row-level security hides.
#
# A role sees enough if its policies accept rows both with and without values. It also does if they
# select a tenant, which means that they depend on the connection and not on who has liked.


def examine(connection: Connection, tables: LikeTables) -> Iterator[str]:
    """Describe each table whose policies hide rows from the connection."""
    for table in (tables.items, tables.likes):
        if may_hide_rows(connection, table) and not _shows_enough(connection, tables, table):
            yield (
                f"row-level security hides rows of the table {table.name} from the store, so its "
                "answers would be wrong. If the policy selects a tenant, set that tenant on the "
                "store's connections. Otherwise give the store an engine with a role of its own, "
                "which has BYPASSRLS or a policy that allows every row, and keep your requests off "
                "that role"
            )


def lacks_only_a_tenant(connection: Connection, tables: LikeTables) -> bool:
    """Return whether policies hide rows, but would not if the connection had their settings."""
    return any(_run(connection, tables, [_examine_with_settings]))


def _examine_with_settings(connection: Connection, tables: LikeTables) -> Iterator[bool]:
    restricted = [each for each in (tables.items, tables.likes) if may_hide_rows(connection, each)]
    if not all(_shows_enough(connection, tables, each) for each in restricted):
        yield all(_shows_enough(connection, tables, each, has_settings=True) for each in restricted)


def _shows_enough(
    connection: Connection, tables: LikeTables, table: Table, *, has_settings: bool = False
) -> bool:
    policies = connection.execute(_POLICIES, {"table": qualified_name(connection, table)}).all()

    def passes(policy: Any) -> bool:
        if _accepts_any_row(connection, tables, table, policy):
            return True
        if table is tables.likes and tables.like_user.name in policy.columns:
            return False
        # A like may be visible whenever its item is.
        follows_item = table is tables.likes and {*policy.columns} == {tables.like_item.name}
        if follows_item and may_hide_rows(connection, tables.items):
            return True
        return bool(policy.columns) and _selects_tenant(connection, policy, has_settings)

    granted = any(passes(policy) for policy in policies if policy.permissive)
    return granted and all(passes(policy) for policy in policies if not policy.permissive)


def _accepts_any_row(connection: Connection, tables: LikeTables, table: Table, policy: Any) -> bool:
    """Try a policy on a row of NULLs, and on rows with values. A like has a user, and fits ``where``."""
    name = qualified_name(connection, table)
    found = connection.execute(_SAMPLES, {"table": name})
    samples = {column: values for column, values in found if values and column in policy.columns}
    given: dict[str, Any] = {}
    if table is tables.likes:
        where = [pair for pair in tables.comparable_where().items() if pair[0] in policy.columns]
        given = {column: value for column, value in where if isinstance(value, int | str | None)}
        given[tables.like_user.name] = "7" * 32 if holds_uuids(tables.like_user) else "7"
    filled = [dict(zip(samples, row, strict=True)) for row in zip_longest(*samples.values())]
    rows = json.dumps([row | given for row in ({}, *filled)])
    alias = connection.dialect.identifier_preparer.quote_identifier(table.name)
    sql = f"SELECT {policy.condition} FROM json_populate_recordset(CAST(NULL AS {name}), "  # noqa: S608  # The catalogue gave it.
    query = text(sql.replace(":", r"\:") + f"CAST(CAST(:rows AS text) AS json)) AS {alias}")
    results: set[Any] = set()
    controls.attempt(connection, lambda: results.update(connection.scalars(query, {"rows": rows})))
    return results == {True}


def _selects_tenant(connection: Connection, policy: Any, has_settings: bool) -> bool:
    """Return whether a policy compares rows with the role, or with settings that have values."""
    source = f"{policy.condition} {policy.functions}"
    if settings := _SETTING.findall(source):
        values = (connection.scalar(select(func.current_setting(name, True))) for name in settings)
        return has_settings or any(values)
    return bool(_ROLE.search(source))
