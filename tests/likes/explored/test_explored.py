"""Explores the interleavings of each scenario, and checks that every mutant is caught.

The scenarios are in ``scenarios.py`` and the invariants in ``world.py``.
"""

from __future__ import annotations

import contextlib
import json
import os
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from fencepost._core.keys import field_of
from fencepost.likes.protocol import committer, durable, lifecycle, load, misses
from fencepost.likes.protocol import flush as flushing
from fencepost.likes.protocol.durable import DONE, ChangeRequest, classify
from fencepost.likes.protocol.flush import FlushedBatch
from fencepost.likes.protocol.load import fill_arguments
from fencepost.likes.protocol.rows import read_rows
from fencepost.testing import PlayError, ScratchServer, explore, replay
from likes.explored import popular
from likes.explored.mutants import MUTANTS, NO_GUARD, Mutant, branches, cut_by
from likes.explored.scenarios import SCENARIOS

COUNTEREXAMPLES = json.loads(Path(__file__).with_name("counterexamples.json").read_text())
"""A failing schedule per mutant. The search for each mutant prints a current one."""

# TWINS behave the same whether items are loaded whole or per user.
CASES = [(name, kind) for name in SCENARIOS for kind in ("full", "sparse")]
# A popular item is never loaded whole.
CASES = [
    case for case in CASES if case[1] == "sparse" or SCENARIOS[case[0]] not in popular.SCENARIOS
]
TWINS = (
    "two_flushers",
    "several_items",
    "parts_of_several_items",
    "epoch_record_lost",
    "lost_replies",
)
QUICK = ("last_unlike", "delete_rejected")
SLICE = 8_000  # States per scenario in ordinary test runs.
STATES = int(os.environ.get("EXPLORE_STATES", "2000000"))  # each, for `make explore`
WALKS = min(5_000, STATES // 100)
PREEMPTIONS = 3  # The bound for scenarios that are too large to explore completely.

every_mutant = pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)


@pytest.mark.parametrize(
    ("name", "kind"),
    [
        pytest.param(
            name, kind, marks=() if name in QUICK and kind == "full" else pytest.mark.extended
        )
        for name, kind in CASES
        if kind == "full" or name not in TWINS
    ],
    ids=lambda value: value,
)
def test_every_order(name: str, kind: str, scratch: ScratchServer) -> None:
    explore(SCENARIOS[name](full=kind == "full"), server=scratch, limit=SLICE).check()


@pytest.mark.explore
@pytest.mark.parametrize(("name", "kind"), CASES, ids=lambda value: value)
def test_every_order_to_the_end(name: str, kind: str, scratch: ScratchServer) -> None:
    scenario = SCENARIOS[name](full=kind == "full")
    report = explore(scenario, server=scratch, limit=STATES, walks=WALKS)
    print(f"\n{name} {kind}: {report}")
    report.check()
    if not report.complete:  # Also run every complete schedule that has few preemptions.
        bounded = explore(replace(scenario, preemptions=PREEMPTIONS), server=scratch, limit=STATES)
        print(bounded)
        bounded.check()


# Mutants


@pytest.mark.explore
@every_mutant
def test_explorer_catches_each_mutant(mutant: Mutant, scratch: ScratchServer) -> None:
    report = explore(mutant.scenario(), server=scratch, limit=100_000)
    assert report.finding is not None, f"{mutant.name}: {report}"
    print(f"\n{json.dumps(mutant.name)}: {json.dumps(report.finding.schedule)}")


def test_every_script_condition_has_a_mutant_or_a_reason() -> None:
    conditions = set(branches())
    cut = set().union(*(cut_by(mutant.verb, mutant.cuts) for mutant in MUTANTS))
    assert conditions - cut - NO_GUARD.keys() == set()
    assert NO_GUARD.keys() - conditions == set()  # No entry is obsolete.
    assert NO_GUARD.keys() & cut == set()
    assert len(conditions) > 50


@every_mutant
def test_counterexample_fails_only_with_its_mutant(mutant: Mutant, scratch: ScratchServer) -> None:
    schedule = COUNTEREXAMPLES[mutant.name]
    violation = replay(mutant.scenario(), schedule, server=scratch).violation
    assert violation
    assert "global variable" not in violation, "the mutant is not valid Lua"
    intact = SCENARIOS[mutant.where.split()[0]](full="sparse" not in mutant.where)
    with contextlib.suppress(PlayError):  # The intact protocol may take different steps.
        assert replay(intact, schedule, server=scratch).violation == ""


# Mutants of the Python code


def _assumes_absent_is_committed(
    shard: Any, request: ChangeRequest, version: str, flush: FlushedBatch
) -> Any:
    result = classify(shard, request, version, flush)
    absent = field_of(request.user) not in dict(flush.journals[request.item].entries)
    return DONE if result is not None and absent else result


def _ignores_entry_version(
    shard: Any, request: ChangeRequest, version: str, flush: FlushedBatch
) -> Any:
    in_journal = field_of(request.user) in dict(flush.journals[request.item].entries)
    return (
        DONE if in_journal and not flush.done.orphans else classify(shard, request, version, flush)
    )


def _ignores_dead_letters(
    shard: Any, request: ChangeRequest, version: str, flush: FlushedBatch
) -> Any:
    return classify(shard, request, version, replace(flush, done=replace(flush.done, poison=())))


@pytest.mark.parametrize(
    ("mutated", "name"),
    [
        (_assumes_absent_is_committed, "committed_and_journal_lost"),
        (_ignores_entry_version, "committed_and_failed_over"),
        (_assumes_absent_is_committed, "shared_commit_and_journal_lost"),
        (_ignores_entry_version, "shared_commit_and_failed_over"),
        (_ignores_dead_letters, "committed_with_a_rejected_row"),
        (_ignores_dead_letters, "committed_refused_and_failed_over"),
    ],
)
@pytest.mark.extended
def test_control_assuming_a_commit(
    mutated: Callable[..., Any], name: str, scratch: ScratchServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(durable, "classify", mutated)
    finding = explore(SCENARIOS[name](), server=scratch, limit=100_000).finding
    assert finding is not None
    assert "is in SQL" in finding.message


def test_control_committer_that_does_not_read_the_row(
    scratch: ScratchServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def assume_match(io: Any, rows: Any) -> list[bool]:
        return [True] * len(rows)

    monkeypatch.setattr(committer, "_rows_match", assume_match)
    finding = explore(SCENARIOS["shared_commit_and_journal_lost"](), server=scratch).finding
    assert finding is not None
    assert "is in SQL" in finding.message


def test_control_miss_that_ignores_the_epoch_in_sql(scratch, monkeypatch) -> None:
    async def at_the_old_epoch(io: Any, query: Any) -> Any:
        return replace(await read_rows(io, query), epochs={0: 1})

    monkeypatch.setattr(misses, "read_rows", at_the_old_epoch)
    finding = explore(SCENARIOS["miss_after_sql_moved_on"](), server=scratch).finding
    assert finding is not None
    assert "without opening" in finding.message


def test_control_keeping_a_rejected_like_in_the_cache(
    scratch: ScratchServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def keeps(io: Any, shard: Any, poison: Any) -> None:
        pass

    monkeypatch.setattr(flushing, "handle_rejections", keeps)
    scenario = SCENARIOS["committed_with_a_rejected_row"]()
    finding = explore(scenario, server=scratch, limit=100_000).finding
    assert finding is not None
    assert "cache" in finding.message


@pytest.mark.extended
def test_control_marking_a_header_full_after_a_single_user_load(
    scratch: ScratchServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    def claims(group: Any, rows: Any) -> Any:
        count, _, states = fill_arguments(group, rows)
        return count, "1", states

    scenario = SCENARIOS["user_load_without_likes"]
    assert explore(scenario(full=False), server=scratch).finding is None
    monkeypatch.setattr(load, "fill_arguments", claims)
    finding = explore(scenario(full=False), server=scratch).finding
    assert finding is not None
    assert "item 1 is" in finding.message  # It lacks a liker, or its count does.


def test_control_dropping_the_journal_before_a_rejected_delete(scratch, monkeypatch) -> None:
    async def tombstone_first(io, shard, known, item, remove):
        await lifecycle.write_tombstone(io, shard, known, item)
        await io.call(remove)

    monkeypatch.setattr(lifecycle, "forget_item", tombstone_first)
    assert explore(SCENARIOS["delete_rejected"](), server=scratch).finding is not None
