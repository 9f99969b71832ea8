"""Every interleaving of write-behind with expiry, crashes, lost replies and lost data.

A read must never return less than was acknowledged before it began. The source must never return to
an older version. From every state, one flush must bring the newest value to the source.
"""

from __future__ import annotations

import dataclasses
from typing import Any

import pytest

from fencepost.cache import Unsaved
from fencepost.cache.protocol import flush
from fencepost.cache.scripts import BEHIND, SCRIPTS, BehindScripts, Scripts
from fencepost.testing import (
    Faults,
    Move,
    Report,
    Scenario,
    ScratchServer,
    delete,
    expiry,
    explore,
    failover,
    flush_all,
)
from support.explore import clean, found, mutate
from support.worlds.behind import BehindWorld


class Explorer:
    """Explores scenarios on one server."""

    def __init__(self, server: ScratchServer) -> None:
        self.server = server

    def __call__(
        self,
        world: BehindWorld,
        actors: dict[str, Any],
        environment: dict[str, Move] | None = None,
        **extra: Any,
    ) -> Report:
        heal = extra.pop("heal", True)
        scenario = Scenario(
            actors=actors,
            environment=environment or {},
            cells=world.cells,
            setup=world.setup,
            observe={"put": world.written},
            invariant=world.version_never_decreases,
            heal=world.flushes(times=2) if heal else None,
            healed=world.healed if heal else None,
            **extra,
        )
        return explore(scenario, server=self.server, limit=300_000)


@pytest.fixture
def run(scratch: ScratchServer) -> Explorer:
    return Explorer(scratch)


# -- readers, writers, a flusher


def test_read_after_a_write_returns_it_or_a_newer_value(run: Explorer) -> None:
    world = BehindWorld()
    actors = {"w": world.writes(2), "r": world.reads(2), "f": world.flushes()}
    clean(run(world, actors, {"x": expiry(2)}))


def test_two_writers_a_reader_and_a_flusher(run: Explorer) -> None:
    world = BehindWorld()
    actors = {
        "w": world.writes(2),
        "v": world.writes(3),
        "r": world.reads(),
        "f": world.flushes(2),
    }
    clean(run(world, actors))


def test_invalidation_does_not_expose_the_old_value_of_the_source(run: Explorer) -> None:
    world = BehindWorld()
    actors = {
        "w": world.writes(2),
        "i": world.invalidates(),
        "r": world.reads(2),
        "f": world.flushes(),
    }
    clean(run(world, actors))


def lost_entry(world: BehindWorld) -> Move:
    return delete(world.keys.entry)


def test_entry_that_is_lost_alone_is_read_from_the_journal(run: Explorer) -> None:
    world = BehindWorld()
    actors = {"w": world.writes(2), "r": world.reads(2), "f": world.flushes()}
    clean(run(world, actors, {"x": lost_entry(world)}))


# -- duplicated, paused and killed flushers


def test_two_flushers_and_two_writes(run: Explorer) -> None:
    world = BehindWorld()
    actors = {"w": world.writes(2, 3), "f": world.flushes(), "g": world.flushes()}
    clean(run(world, actors))


def test_flusher_killed_at_any_point_costs_nothing(run: Explorer) -> None:
    world = BehindWorld()
    actors = {"w": world.writes(2, 3), "f": world.flushes(), "g": world.flushes()}
    clean(run(world, actors, crashes=frozenset({"f", "w"})))


def test_replies_are_lost_at_any_point(run: Explorer) -> None:
    world = BehindWorld()
    actors = {"w": world.writes(2), "v": world.writes(3), "f": world.flushes(tries=3)}
    labels = frozenset({"put", "claim", "ack", "save"})
    clean(run(world, actors, faults=Faults(times=1, on=labels)))


@pytest.mark.parametrize("acknowledge_failures", [False, True], ids=["real", "control"])
def test_sql_fails_at_any_step(run, monkeypatch, acknowledge_failures):
    """Each call to the gate or to ``save_many`` may fail before or after it commits."""
    save = flush.BatchSave.run

    async def ignore_failure(outcome, journals):
        await save(outcome, journals)
        outcome.result.saved = [Unsaved("k", None, 0)]

    if acknowledge_failures:
        monkeypatch.setattr(flush.BatchSave, "run", ignore_failure)
    world = BehindWorld(opened=False)
    actors = {"w": world.writes(2), "f": world.flushes()}
    report = run(world, actors, faults=Faults(on=frozenset({"epoch", "raise_epoch", "save"})))
    if acknowledge_failures:
        found(report, "the source holds")
    else:
        clean(report)


# -- the server loses its data


def test_everything_is_lost_and_an_old_flusher_comes_back(run: Explorer) -> None:
    """Unsaved values may be lost, but an older value must not overwrite a newer one."""
    world = BehindWorld()
    actors = {"w": world.writes(2), "v": world.writes(3), "f": world.flushes()}
    clean(run(world, actors, {"x": flush_all()}, heal=False))


def test_failover_to_a_lagging_replica(run: Explorer) -> None:
    """The restored journal contains old values, which the version check skips."""
    world = BehindWorld()
    actors = {"w": world.writes(2, 3), "f": world.flushes(2)}
    clean(run(world, actors, {"x": failover()}, heal=False))


# -- negative controls


@pytest.mark.parametrize(
    ("scripts", "words"),
    [
        pytest.param(
            mutate(
                BEHIND,
                "put",
                "redis.call('SET', entry, value)",
                "redis.call('SET', entry, value, 'PX', ttl_ms)",
            ),
            (),
            id="an unsaved entry may end since the journal answers",
        ),
        pytest.param(
            mutate(BEHIND, "put", "revoke(lease, meta, intents, highest, remember_ms)\n", ""),
            ("was already acknowledged", "the cache holds"),
            id="put revokes the lease",
        ),
        pytest.param(
            mutate(BEHIND, "ack", "if record[1] and record[1] ~= version then", "if false then"),
            ("the source holds",),
            id="ack compares the version",
        ),
    ],
)
def test_control_journal_script_mutants(
    run: Explorer, scripts: BehindScripts, words: tuple[str, ...]
) -> None:
    world = BehindWorld(behind_scripts=scripts)
    actors = {"w": world.writes(2, 3), "r": world.reads(), "f": world.flushes()}
    report = run(world, actors, {"x": expiry(2)})
    if words:
        found(report, *words)
    else:
        clean(report)


NO_JOURNAL = mutate(SCRIPTS, "claim", "if unsaved then return {'VALUE', unsaved} end\n", "")
FORGETS = mutate(
    SCRIPTS,
    "invalidate",
    "busy and redis.call('EXISTS', journal) == 1",
    "false",
)


def test_control_lease_granted_despite_an_unsaved_value(run: Explorer) -> None:
    world = BehindWorld(scripts=NO_JOURNAL)
    actors = {"w": world.writes(2), "r": world.reads(2)}
    found(run(world, actors, {"x": lost_entry(world)}), "was already acknowledged")


def test_journal_serves_reads_even_if_invalidation_deletes_the_entry(run: Explorer) -> None:
    """The entry is kept only for ``peek`` and for speed."""
    world = BehindWorld(scripts=FORGETS)
    actors = {"w": world.writes(2), "i": world.invalidates(), "r": world.reads(2)}
    clean(run(world, actors))
    mutant: Scripts = dataclasses.replace(FORGETS, claim=NO_JOURNAL.claim)
    world = BehindWorld(scripts=mutant)
    actors = {"w": world.writes(2), "i": world.invalidates(), "r": world.reads(2)}
    found(run(world, actors), "was already acknowledged")


@pytest.mark.parametrize("compares", ["fence", "version"])
def test_one_of_fence_and_version_is_enough_for_whole_batches(run: Explorer, compares: str) -> None:
    kept = {"fenced": compares == "fence", "versioned": compares == "version"}
    world = BehindWorld(source=kept)
    actors = {"w": world.writes(2, 3), "f": world.flushes(), "g": world.flushes()}
    clean(run(world, actors))


def test_control_paused_flusher_without_fence_or_version_check(run: Explorer) -> None:
    world = BehindWorld(source={"fenced": False, "versioned": False})
    actors = {"w": world.writes(2, 3), "f": world.flushes(), "g": world.flushes()}
    found(run(world, actors), "came after")


def test_control_restored_journal_without_version_check(run: Explorer) -> None:
    world = BehindWorld(source={"versioned": False})
    actors = {"w": world.writes(2, 3), "f": world.flushes(2)}
    found(run(world, actors, {"x": failover()}, heal=False), "came after")


def test_control_data_loss_without_epoch_check(run: Explorer) -> None:
    """Fencing tokens restart after data loss, so an old flusher's token can be high enough."""
    world = BehindWorld(source={"epochs": False, "versioned": False})
    actors = {
        "w": world.writes(2),
        "v": world.writes(3),
        "f": world.flushes(),
        "g": world.flushes(),
    }
    found(run(world, actors, {"x": flush_all()}, heal=False), "came after")


def test_acknowledgement_does_not_recreate_a_lost_entry(run: Explorer) -> None:
    blind = mutate(
        BEHIND,
        "ack",
        "redis.pcall('GETRANGE', entry, 2, 23) == record[2]:sub(3, 24) and left_ms > 0",
        "left_ms > 0",
    )
    world = BehindWorld(behind_scripts=blind)
    actors = {"w": world.writes(2), "f": world.flushes()}
    found(run(world, actors, {"x": lost_entry(world)}), "foreign", "Unreadable", "corrupt")
