"""Finds out whether PostgreSQL's row-level security hides rows that a store must see.

A role sees enough if its policies accept a row about which nothing is known. It also does if they
select a tenant, which means that they depend on the connection and not on who has liked.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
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
        if _accepts_any_row(connection, tables, table, policy.condition):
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


def _accepts_any_row(
    connection: Connection, tables: LikeTables, table: Table, condition: str
) -> bool:
    """Try a policy on a row of NULLs. A like gets a user, because a policy may allow guests."""
    user = "7" * 32 if holds_uuids(tables.like_user) else "7"
    row = json.dumps({tables.like_user.name: user} if table is tables.likes else {})
    alias = connection.dialect.identifier_preparer.quote_identifier(table.name)
    source = f"json_populate_record(CAST(NULL AS {qualified_name(connection, table)}), '{row}')"
    sql = f"SELECT {condition} FROM {source} AS {alias}"  # noqa: S608  # The catalogue gave it.
    query = text(sql.replace(":", r"\:"))
    results = []
    controls.attempt(connection, lambda: results.append(connection.scalar(query)))
    return results == [True]


def _selects_tenant(connection: Connection, policy: Any) -> bool:
    """Return whether a policy compares rows with the role, or with settings that have values."""
    source = f"{policy.condition} {policy.functions}"
    if settings := _SETTING.findall(source):
        return any(connection.scalar(select(func.current_setting(name, True))) for name in settings)
    return bool(_ROLE.search(source))
