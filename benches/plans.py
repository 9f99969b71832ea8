"""Fails a benchmark whose plain-SQL baseline scans a table that it should search.

PostgreSQL logs the plans of one more round, which is not timed. That round uses the connections of
the timed rounds, so the check sees the plans that were measured, also those of an ORM.
"""

import json
import re
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from support.servers.postgres import PostgresProcess
from support.until import until_sync

SETTINGS = {
    "shared_preload_libraries": "auto_explain",
    "auto_explain.log_format": "json",
    "log_line_prefix": "[%a]",
}
"""The server settings that the check needs. Nothing is logged outside a check."""
_TABLES = frozenset({"posts", "post_likes", "reactions"})
_INDEX_SCANS = ("Index Scan", "Index Only Scan")
_LOGGED_PLAN = re.compile(r"^\[(?!fencepost\]).*\]LOG: .* plan:\n((?:\t.*\n)+)", re.MULTILINE)


class UnfairBaseline(RuntimeError):
    """A baseline has a bad plan, or its plans could not be checked."""


def check_plans(database: PostgresProcess, run_baseline: Callable[[], object]) -> None:
    """Run a baseline, and raise ``UnfairBaseline`` if a statement reads a whole table or index.

    Connections whose application name is ``fencepost`` are not checked.
    """
    start = database.log.stat().st_size
    _log_plans(database, "0")
    try:
        run_baseline()
    finally:
        _log_plans(database, "-1")
    logged = database.log.read_bytes()[start:].decode()
    statements = [json.loads(text) for text in _LOGGED_PLAN.findall(logged)]
    steps = [(each["Query Text"], step) for each in statements for step in _steps(each["Plan"])]
    if not steps:
        raise UnfairBaseline("PostgreSQL logged no plan of the baseline")
    for query, step in steps:
        if _reads_everything(step):
            table = step["Relation Name"]
            raise UnfairBaseline(f"the baseline scans {table} ({step['Node Type']}) in: {query}")


def _log_plans(database: PostgresProcess, min_duration: str) -> None:
    setting = "auto_explain.log_min_duration"
    database.execute(f"ALTER SYSTEM SET {setting} = {min_duration}")
    database.execute("SELECT pg_reload_conf()")
    until_sync(lambda: database.execute(f"SHOW {setting}") == [(min_duration,)])


def _steps(plan: Mapping[str, Any]) -> Iterator[Mapping[str, Any]]:
    """Yield the nodes of a plan that use one of the site's tables."""
    if plan.get("Relation Name") in _TABLES:
        yield plan
    for child in plan.get("Plans", ()):
        yield from _steps(child)


def _reads_everything(step: Mapping[str, Any]) -> bool:
    if step["Node Type"] in _INDEX_SCANS:
        return "Index Cond" not in step
    return step["Node Type"] == "Seq Scan"
