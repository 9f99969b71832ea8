"""Decides which findings about an entry's tables are errors, and which are hints.

An error stops a deploy. So a finding is only a hint if a migration may still correct it, or if the
application may not meet it.
"""

# Django documents Model._meta as public API.
# ruff: noqa: SLF001
import contextlib
import shlex
from collections.abc import Iterator, Sequence
from typing import Any

from django.core.checks import Error, Info
from django.core.exceptions import ImproperlyConfigured
from django.db import DatabaseError, router
from django.db.migrations.executor import MigrationExecutor

from fencepost.integrations.django.likes import cache_of
from fencepost.integrations.django.likes.store import ModelStore, TableReport
from fencepost.integrations.django.locations import is_test_database
from fencepost.integrations.django.orm.like_models import LikeModels
from fencepost.likes.base import engine_of
from fencepost.likes.sql.checks.audit import Drift


def examine(
    entry: LikeModels,
    *,
    only_hints: bool = False,
    is_migration: bool = False,
    needs_tables: bool = False,
) -> list[Any]:
    """Return the messages about an entry's tables.

    Args:
        entry: An entry of ``LIKES``.
        only_hints: Whether migrations are about to run.
        is_migration: Whether ``migrate`` asks, which needs no tenant even if the site's processes do.
        needs_tables: Whether a missing table is an error even if no migration creates it.
    """
    store = ModelStore(entry)
    report = store.examine_tables()
    # Each test run builds a new database, whose defaults can differ from those of production.
    is_final = not (only_hints or is_test_database(entry.connection))
    if report.may_be_migration_role or (is_migration and report.lacks_only_a_tenant):
        is_final = False
    errors = _errors(entry, store, report, needs_tables) if is_final else []
    hints = [*(() if errors else report.faults), *report.warnings, *_drift(entry, report.drifts)]
    # These are no warnings, so that a deploy with --fail-level WARNING goes on.
    return errors + [Info(hint, obj=entry.model, id="fencepost.I002") for hint in hints]


def _errors(
    entry: LikeModels, store: ModelStore, report: TableReport, needs_tables: bool
) -> list[Any]:
    unfilled = None
    if entry.totals and not (report.unreadable or report.faults):
        with contextlib.suppress(ImproperlyConfigured):  # The settings name no server.
            unfilled = store.unfilled_column(
                lambda: engine_of(cache_of(entry.name)).shards.home.shard_id
            )
    if not (report.unreadable or report.faults or unfilled):
        return []
    try:
        migrations = _Migrations(entry)
    except DatabaseError:  # This role may not read which of them have been applied.
        return []
    if migrations.are_pending():
        return []
    faults = [*report.faults]
    if (unreadable := report.unreadable) is not None:
        may_come_later = unreadable.is_absent and not migrations.create_tables()
        if needs_tables or not may_come_later:
            faults.append(unreadable.text)
    place = f"LIKES[{entry.name!r}]"
    errors = [
        Error(f"{place} cannot be used: {fault}", obj=entry.model, id="fencepost.E010")
        for fault in faults
    ]
    if unfilled:
        error = Error(
            f"Most sampled items that have rows in {place} have 0 in the field "
            f"{_field(entry, unfilled)}.",
            f"If some rows are not likes, first set WHERE. Run `{_repair(entry)}` to fill the counts. "
            "If it skips items whose other counts include imported or pruned likes, fill this field "
            "from the rows in a data migration.",
            obj=entry.model,
            id="fencepost.E011",
        )
        errors.append(error)
    return errors


class _Migrations:
    """The migrations of the apps that own an entry's tables."""

    def __init__(self, entry: LikeModels) -> None:
        self._using = entry.using
        self._models = {entry.model, entry.item_id.model}
        self._executor = MigrationExecutor(entry.connection)

    def are_pending(self) -> bool:
        graph = self._executor.loader.graph
        labels = {model._meta.app_label for model in self._models}
        latest = [node for node in graph.leaf_nodes() if node[0] in labels]
        return bool(self._executor.migration_plan(latest))

    def create_tables(self) -> bool:
        """Return whether the tables are theirs, and not those of --run-syncdb or of another tool."""
        graph = self._executor.loader.graph
        return all(
            model._meta.managed
            and graph.leaf_nodes(model._meta.app_label)
            and router.allow_migrate_model(self._using, model)
            for model in self._models
        )


def _drift(entry: LikeModels, drifts: Sequence[Drift]) -> Iterator[str]:
    if not drifts:
        return
    excess = [each for each in drifts if each.has_surplus]
    drift = (excess or drifts)[0]  # One repair corrects all fields.
    if not excess:
        kept, remedy = "", f"`{_repair(entry)}`"
    else:
        remedy = (
            f"`{_repair(entry)} --erase`, which erases the part of every count that has no rows"
        )
        needed = "" if entry.kinds is None else ", with a field for each kind in COUNTS,"
        kept = (
            'If it includes pruned or imported likes, leave it, and set "KEEP_TOTALS": True in '
            f"LIKES[{entry.name!r}]{needed} before you prune. "
        )
    yield (
        f"{_field(entry, drift.column)} is {drift.stored} for item {drift.item!r}, but its rows give "
        f"{drift.expected}. {kept}If some rows are not likes, set WHERE. Otherwise run {remedy}."
    )


def _field(entry: LikeModels, column: str | None) -> Any:
    return next(each for each in entry.totals if each.column == column)


def _repair(entry: LikeModels) -> str:
    return f"manage.py fencepost_likes repair {shlex.quote(entry.name)}"
