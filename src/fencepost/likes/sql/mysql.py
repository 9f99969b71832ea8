"""Check the application's MySQL tables for properties that their definitions do not show."""

from __future__ import annotations

import logging
from typing import Any

from sqlalchemy import Connection, Table, text

from fencepost.errors import Refused
from fencepost.likes.sql.ids import holds_uuids
from fencepost.likes.sql.tables import LikeTables
from fencepost.sql.types import exact_collation

log = logging.getLogger("fencepost.likes")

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


def check_tables(connection: Connection, tables: LikeTables) -> None:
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
