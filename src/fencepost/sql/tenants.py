"""The keys of ``once()`` on PostgreSQL, where tenants with a schema each may share one table of keys.

Every claim stores its plain key, which is all that 2.0.0 reads. A plain key that stands alone counts for
all tenants. A tenant's claim adds two rows, whose keys contain the hash of the plain one::

    fencepost:owner:HASH           Its result is the schema that has stored the plain key.
    fencepost:in:HASH:SCHEMA       The claim of one schema, with its result.

The caller's schema is the one that the application names, or else the first in the search path that has
tables. That alone does not make it a tenant, because two roles of one site can have different paths.
A second schema therefore gets its own claim only if it has a table with the same name as the owner.
"""

from __future__ import annotations

import hashlib
from typing import Any, Final

import sqlalchemy as sa

from fencepost.sql import dialects

# pg_class has no index on the schema, so these queries find a schema's tables through pg_depend.
_TABLES: Final = """
    SELECT c.relname FROM pg_depend d JOIN pg_class c ON c.oid = d.objid AND c.relkind IN ('r', 'p')
    WHERE d.refclassid = CAST('pg_namespace' AS regclass) AND d.refobjid = {schema}
    AND d.classid = CAST('pg_class' AS regclass) AND NOT EXISTS (
        SELECT FROM pg_depend e WHERE e.classid = d.classid AND e.objid = c.oid AND e.deptype = 'e')
"""
_OID: Final = "to_regnamespace(quote_ident({name}))"
_HOME: Final = sa.literal_column(
    """(SELECT CAST(n.nspname AS text) FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
    WHERE c.oid = fencepost_done.tableoid)""",
    sa.Text,
)
"""The schema of the keys."""
_FIRST_WITH_TABLES: Final = sa.literal_column(
    f"""(SELECT CAST(p.name AS text) FROM unnest(current_schemas(false)) WITH ORDINALITY p(name, place)
    WHERE pg_table_is_visible(fencepost_done.tableoid)
    AND EXISTS ({_TABLES.format(schema=_OID.format(name="p.name"))}) ORDER BY p.place LIMIT 1)""",  # noqa: S608
    sa.Text,
)
_OWNER: Final = _OID.format(name=":owner")
_ARE_TENANTS: Final = sa.text(
    f"""SELECT {_OWNER} IS NULL OR EXISTS ({_TABLES.format(schema=_OWNER)}
    INTERSECT {_TABLES.format(schema=_OID.format(name=":schema"))})"""
)


class TenantKey:
    """An idempotency key, as the tenant of a connection sees it."""

    def __init__(
        self, connection: sa.Connection, table: sa.Table, key: str, schema: str | None
    ) -> None:
        self._connection = connection
        self._table = table
        self._key = key
        self._digest = hashlib.sha256(key.encode()).hexdigest()
        self._owner_key = f"fencepost:owner:{self._digest}"
        self._is_named = schema is not None
        self._schema = sa.func.coalesce(schema or _FIRST_WITH_TABLES, _HOME)
        owners = table.alias("owners")
        self._owner = sa.select(owners.c.result).where(owners.c.key == self._owner_key)

    def claim(self) -> tuple[bool, str | None]:
        """Return whether the caller is the first of its tenant, and otherwise the stored result."""
        connection, table = self._connection, self._table
        insert = dialects.insert_ignoring(connection, table).values(key=self._key)
        if row := connection.execute(insert.returning(self._schema, _HOME)).first():
            schema, home = row
            if schema != home:
                self._insert(self._owner_key, schema)
                self._insert(self._key_in(schema))
            return True, None
        result, key, _ = self._find()
        if key is None:
            return False, result
        if not self._insert(key):
            query = sa.select(table.c.result).where(table.c.key == key)
            return False, connection.execute(query).scalar_one_or_none()
        # forget_done() must keep the plain key and its owner for as long as any claim.
        shared = (table.c.key == self._key) | (table.c.key == self._owner_key)
        self._update(shared, at=sa.func.now())
        return True, None

    def keep(self, result: str) -> bool:
        """Store a result, and return whether the key is claimed."""
        keys = self._table.c.key
        if self._update((keys == self._key) & ~self._owner.exists(), result=result):
            return True
        _, key, is_owner = self._find()
        if is_owner:
            self._update(keys == self._key, result=result)
        return key is not None and self._update(keys == key, result=result)

    def _find(self) -> tuple[str | None, str | None, bool]:
        """Return the plain key's result, the key of the tenant's claim, and whether it is the owner's."""
        table = self._table
        query = sa.select(table.c.result, self._owner.scalar_subquery(), self._schema)
        row = self._connection.execute(query.where(table.c.key == self._key)).first()
        result, owner, schema = row or (None, None, None)
        if owner is None or schema is None:
            return result, None, False
        if schema != owner and not self._is_named:
            check = _ARE_TENANTS.bindparams(owner=owner, schema=schema)
            if not self._connection.execute(check).scalar_one_or_none():
                schema = owner
        return result, self._key_in(str(schema)), schema == owner

    def _key_in(self, schema: str) -> str:
        return f"fencepost:in:{self._digest}:{schema}"

    def _insert(self, key: str, result: str | None = None) -> bool:
        row = {"key": key, "result": result}
        return dialects.insert_if_absent(self._connection, self._table, row)

    def _update(self, where: sa.ColumnElement[bool], **values: Any) -> bool:
        statement = sa.update(self._table).where(where).values(values)
        return bool(self._connection.execute(statement).rowcount)
