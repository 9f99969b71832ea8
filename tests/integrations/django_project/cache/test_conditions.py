"""Conditions of the Django backend's scripts, each with a mutant that its test must notice."""

import pytest

from fencepost._core.port import run_sync
from fencepost._core.script import load_script
from support.explore import with_mutants

REMEMBER_MS = 60_000
ONLY_LOADED = 1


@pytest.fixture
def run(client, namespace):
    """A function that calls a script for one key and its change record."""
    keys = (f"{{{namespace}}}:entry", f"{{{namespace}}}:changed")

    def run(verb, *args):
        script = load_script("fencepost.integrations.django.cache", verb, lambda reply: reply)
        return run_sync(client.port.run(script(keys, args)))

    return run


@with_mutants("swap", ("elseif remember_ms ~= '0' then", "elseif false then"))
def test_value_that_is_loaded_after_a_pattern_can_be_revoked(run):
    run("swap", "", "value", "never", 1, REMEMBER_MS)
    assert run("remove", 0, ONLY_LOADED) == 1


@with_mutants("fill", ("if note ~= digest then", "if true then"))
def test_fill_does_not_hide_a_loaded_value(run):
    run("swap", "", "value", "never", 1, REMEMBER_MS)
    run("fill", "value", "never", "mine", 0)
    assert run("remove", 0, ONLY_LOADED) == 1


@with_mutants(
    "fill",
    ("elseif note then", "elseif false then"),
    ("if remember_ms ~= '0' then", "if false then"),
)
def test_fill_is_noted_after_a_change(run):
    run("fill", "first", "never", "", REMEMBER_MS)
    run("fill", "second", "never", "theirs", 0)
    assert run("remove", 0, "mine") == 1


@with_mutants(
    "remove",
    "only_loaded ~= '1' and ",
    " and not note:find(only_loaded, 41, true)",
    " and not (is_foreign and note:sub(1, 40) == digest)",
    "keep and note or ",
)
def test_only_another_transaction_removes_a_fill(run):
    run("remove", REMEMBER_MS, 0)
    run("fill", "value", "never", "mine", 0)
    assert [run("remove", REMEMBER_MS, by) for by in (ONLY_LOADED, "mine", "theirs")] == [0, 0, 1]


@with_mutants("remove", " and note:sub(1, 40) == digest")
def test_value_that_has_replaced_a_fill_stays(run):
    run("remove", REMEMBER_MS, 0)
    run("fill", "value", "never", "mine", 0)
    run("swap", "value", "newer", "never", 0, 0)
    assert run("remove", 0, "theirs") == 0
