"""Which writer each table gets. A detail such as the type of an id can turn a faster one off.

The statements show the writer, so a table that no longer reaches its writer fails a test.
"""

import re

import pytest

from likes.contract.reaction_cases import checker_for
from likes.contract.tables import ANN, BOB, REACTION_TABLES, TABLES, ReactionTable

SINGLE = "one statement with the fence"
BATCH = "one statement with the counts"
ARRAYS = "arrays"
JSON = "JSON"
ROWS = "row by row"
SIGNS = {
    "fencepost_fence": SINGLE,
    "UPDATE contract_post": BATCH,
    "unnest": ARRAYS,
    "json_each": JSON,
}

# On PostgreSQL, one writer saves a committed click, and one saves a batch.
POSTGRES = {
    "plain": (SINGLE, BATCH),
    "vote": (SINGLE, ARRAYS),
    "generic": (SINGLE, ROWS),
    "soft": (SINGLE, ARRAYS),
    "generic_int": (SINGLE, ARRAYS),
    "generic_soft": (SINGLE, ARRAYS),
    "ballot": (SINGLE, ARRAYS),
    "emoji": (SINGLE, ARRAYS),
    "generic_ballot": (SINGLE, ARRAYS),
}
# On SQLite, one writer removes rows, and one inserts them.
SQLITE = {
    "plain": (JSON, JSON),
    "vote": (JSON, JSON),
    "generic": (JSON, JSON),
    "soft": (ROWS, JSON),
    "generic_int": (JSON, JSON),
    "generic_soft": (ROWS, JSON),
    "ballot": (ROWS, JSON),
    "emoji": (ROWS, JSON),
    "generic_ballot": (ROWS, JSON),
}


def parametrize(test):
    tables = [pytest.param(table, id=table.name) for table in (*TABLES, *REACTION_TABLES)]
    test = pytest.mark.parametrize("vendor", ["sqlite", "postgres", "mariadb"])(test)
    return pytest.mark.parametrize("table", tables)(test)


def expected(table, vendor):
    """Return the writers of a click that removes, a click that adds, and a batch that does both."""
    if vendor == "postgres":
        click, batch = POSTGRES[table.name]
        return [{click}, {click}, {batch}]
    removal, insert = SQLITE[table.name] if vendor == "sqlite" else (ROWS, ROWS)
    return [{removal}, {insert}, {removal, insert}]


def used_by(site):
    """Make those three writes, and return the writers that each one used."""
    table = site.table
    used = []

    def record(statement):
        if re.search(rf"(INSERT INTO|UPDATE|DELETE FROM) contract_{table.name}\b", statement):
            used[-1].add(next((SIGNS[sign] for sign in SIGNS if sign in statement), ROWS))
        return statement

    def click(item, user, *, adds, **options):
        if isinstance(table, ReactionTable):
            (cache.react if adds else cache.unreact)(item, user, table.like, **options)
        else:
            cache.set(item, user, liked=adds, **options)

    crowd = range(10, 20)
    check = checker_for(site)
    cache = check.cache
    check.preload()  # A miss could flush a part of the batch.
    site.database.run(site.database["user"].insert().values([(user,) for user in crowd]))
    site.intercept(record)
    for item, adds in ((1, False), (4, True)):
        used.append(set())
        click(item, BOB, adds=adds, durability="committed")
    used.append(set())
    click(3, ANN, adds=False)
    for user in crowd:
        click(3, user, adds=True)
    cache.drain(60)
    return used
