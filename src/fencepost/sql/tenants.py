"""The keys of ``once()`` on PostgreSQL, where tenants with a schema each may share one table of keys.

Every call stores its plain key. A plain key that stands alone counts for all tenants. A caller outside
the table's own schema adds a claim, which also holds its result::

    fencepost:in:HASH:1:OID:SCHEMA

The OID survives a rename, and the name survives a restore. A key's claims sort between ``HASH:0`` and
``HASH:2`` in every collation, so the primary key finds them.

Two schemas are tenants if the application names the caller's, or if they have the same tables. They are
one site if the caller's search path has both, or if they share no table. Any other case is refused,
because a guess would repeat or lose an effect.
"""

import hashlib
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

import sqlalchemy as sa

from fencepost.errors import Refused
from fencepost.sql import dialects

# pg_class has no index on the schema, so this query finds a schema's tables through pg_depend.
_TABLES: Final = """
    SELECT c.relname FROM pg_depend d JOIN pg_class c ON c.oid = d.objid AND c.relkind IN ('r', 'p')
    WHERE d.refclassid = CAST('pg_namespace' AS regclass) AND d.refobjid = to_regnamespace(quote_ident({}))
    AND d.classid = CAST('pg_class' AS regclass) AND NOT c.relispartition
    AND c.relname NOT IN ('alembic_version', 'django_migrations') AND NOT EXISTS (
        SELECT FROM pg_depend e WHERE e.classid = d.classid AND e.objid = c.oid AND e.deptype = 'e')
"""
_HOME: Final = sa.literal_column(
    """(SELECT CAST(n.nspname AS text) FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
    WHERE c.oid = fencepost_done.tableoid)""",
    sa.Text,
)
"""The schema of the keys."""
_FIRST_WITH_TABLES: Final = sa.literal_column(
    f"""(SELECT CAST(p.name AS text) FROM unnest(current_schemas(false)) WITH ORDINALITY p(name, place)
    WHERE pg_table_is_visible(fencepost_done.tableoid)
    AND EXISTS ({_TABLES.format("p.name")}) ORDER BY p.place LIMIT 1)""",  # noqa: S608
    sa.Text,
)
_SCHEMAS: Final = sa.text(
    """SELECT CAST(oid AS text), CAST(nspname AS text), nspname = ANY(current_schemas(false))
    FROM pg_namespace"""
)
_CLAIM: Final = "fencepost:in:"
_DELETED: Final = "fencepost:deleted:"


class _Claim(NamedTuple):
    key: str
    result: str | None
    is_first: bool = False


class TenantKey:
    """An idempotency key, as the tenant of a connection sees it.

    Args:
        named: The tenant's schema, if the application names it.
        mapped: A schema that takes the place of the search path.
    """

    def __init__(
        self,
        connection: sa.Connection,
        table: sa.Table,
        key: str,
        named: str | None = None,
        mapped: str | None = None,
    ) -> None:
        self._connection = connection
        self._table = table
        self._key = key
        self._prefix = f"{_CLAIM}{hashlib.sha256(key.encode()).hexdigest()}:"
        self._is_named = named is not None
        schema = sa.func.coalesce(named or mapped or _FIRST_WITH_TABLES, _HOME)
        oid = sa.func.oid(sa.func.to_regnamespace(sa.func.quote_ident(schema)))
        self._caller = sa.cast(oid, sa.Text), schema, _HOME

    def claim(self) -> tuple[bool, str | None]:
        """Return whether the caller is the first of its tenant, and otherwise the stored result."""
        insert = dialects.insert_ignoring(self._connection, self._table).values(key=self._key)
        if row := self._connection.execute(insert.returning(*self._caller)).first():
            oid, schema, home = row
            return schema == home or self._insert(oid, schema), None
        claim, (oid, schema, home) = self._find()
        if claim is None:
            if self._insert(oid, schema):
                return True, None
            claim, _ = self._find()  # A concurrent caller of this tenant has committed.
        elif schema == home and claim.key != self._key:
            self._insert(oid, schema, claim.result)  # The key now counts for all tenants.
        return False, claim.result if claim else None

    def keep(self, result: str) -> bool:
        """Store a result, and return whether the key is claimed."""
        claim, _ = self._find()
        if claim is None:
            return False
        keys = self._table.c.key
        where = (keys == claim.key) | (keys == (self._key if claim.is_first else claim.key))
        statement = sa.update(self._table).where(where).values(result=result)
        return bool(self._connection.execute(statement).rowcount)

    def _find(self) -> tuple[_Claim | None, Any]:
        """Return the row that counts for the caller, and the caller's OID, schema and home."""
        keys, claims = self._table.c, self._table.alias("claims").c
        query = sa.select(keys.result, *self._caller).where(keys.key == self._key)
        result, *caller = self._connection.execute(query).first() or [None] * 4
        query = sa.select(claims.key, claims.result, claims.at == keys.at, claims.at >= keys.at)
        query = query.join_from(
            self._table, claims.key.table, claims.key.between(*_bounds(self._prefix))
        )
        rows: Sequence[Any] = self._connection.execute(
            query.where(keys.key == self._key).order_by(claims.at)
        ).all()
        # Claims that are all older than the plain key have outlived an earlier one.
        if not any(row[3] for row in rows):
            return _Claim(self._key, result), caller
        found = {tuple(row[0].split(":", 5)[4:]): _Claim(*row[:3]) for row in rows}
        return self._choose(found, *caller), caller

    def _choose(
        self, claims: dict[tuple[str, str], _Claim], own_oid: str, own: str, home: str
    ) -> _Claim | None:
        """Return the claim that counts for the caller, or None if all belong to other tenants."""
        schemas = self._connection.execute(_SCHEMAS).all()
        names = {oid: name for oid, name, _ in schemas}
        on_path = {name: is_on_path for _, name, is_on_path in schemas}
        owners = {
            name if name in on_path else names.get(oid, name): claim
            for (oid, name), claim in claims.items()
        }
        if claim := owners.get(own) or owners.get(home):
            return claim
        for oid, name in claims:
            is_gone = oid and oid not in names and name not in on_path
            if oid == own_oid or (is_gone and own != home and not self._is_deleted(name)):
                raise Refused(
                    f"the key {self._key!r} was recorded in the schema {name!r}, which {own!r} may "
                    "have replaced; if it has, give it that name again. If that was another tenant, "
                    f"which you have deleted, commit once() with the key {_DELETED + name!r}"
                )
        # The later owners have already been compared with the first.
        other = next((name for name in owners if name in on_path), None)
        if other is None or self._is_named:
            return next(iter(owners.values())) if own == home else None
        ours, theirs = self._tables(own), self._tables(other)
        if on_path[other] or ours.isdisjoint(theirs):
            return owners[other]
        if ours != theirs or own == home:
            raise Refused(
                f"the key {self._key!r} was recorded in the schema {other!r}, and it is unclear "
                f"whether {own!r} is another tenant; if it is, give both the same tables, in schemas "
                f"other than {home!r}. Otherwise add {other!r} to the end of the search path"
            )
        return None

    def _tables(self, schema: str) -> set[str]:
        query = sa.text(_TABLES.format(":schema")).bindparams(schema=schema)
        return {name for [name] in self._connection.execute(query).all()}

    def _is_deleted(self, schema: str) -> bool:
        query = sa.select(self._table.c.key).where(self._table.c.key == _DELETED + schema)
        return self._connection.execute(query).first() is not None

    def _insert(self, oid: str | None, schema: str, result: str | None = None) -> bool:
        row = {"key": f"{self._prefix}1:{oid or ''}:{schema}", "result": result}
        return dialects.insert_if_absent(self._connection, self._table, row)


def has_claim_since(table: sa.Table, time: Any) -> sa.ColumnElement[bool]:
    """Return the condition that a plain key must stay, because a tenant has claimed it since a time."""
    claims = table.alias("claims").c
    digest = "encode(sha256(convert_to(fencepost_done.key, 'UTF8')), 'hex')"
    low, high = (f"('{_CLAIM}' || {digest} || '{end}')" for end in _bounds(":"))
    is_claim = claims.key.between(sa.literal_column(low), sa.literal_column(high))
    recent = sa.exists().where(claims.at >= time)
    # The first condition runs once, and spares a site without tenants a search for each key.
    return recent.where(claims.key.startswith(_CLAIM)) & recent.where(is_claim)


def _bounds(prefix: str) -> tuple[str, str]:
    """Return the two texts between which the claims with a prefix sort."""
    return prefix + "0", prefix + "2"
