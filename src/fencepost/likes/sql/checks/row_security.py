"""Finds out whether PostgreSQL's row-level security hides rows that a store must see.

A role sees enough if its policies accept rows both with and without values. It also does if they
select a tenant, which means that they depend on the connection and not on who has liked.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from itertools import zip_longest
from typing import Any, Final

from sqlalchemy import Connection, Table, func, select, text

from fencepost.likes.sql.mapping.effects import may_hide_rows, qualified_name
from fencepost.likes.sql.mapping.ids import holds_uuids
from fencepost.likes.sql.mapping.tables import LikeTables
from fencepost.sql import controls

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


def _shows_enough(connection: Connection, tables: LikeTables, table: Table) -> bool:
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
        return bool(policy.columns) and _selects_tenant(connection, policy)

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


def _selects_tenant(connection: Connection, policy: Any) -> bool:
    """Return whether a policy compares rows with the role, or with settings that have values."""
    source = f"{policy.condition} {policy.functions}"
    if settings := _SETTING.findall(source):
        return any(connection.scalar(select(func.current_setting(name, True))) for name in settings)
    return bool(_ROLE.search(source))
