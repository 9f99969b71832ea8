"""The rehearsal's verdict ignores noise, and never passes what it has not observed."""

import pytest

from rehearsal.comparison import NOT_RUN, Intended, needs_another_run, report

CASE = "browsing flask"
MAIL = "effects: mail"
FAILURE = "failure: like answers 503"
ONE_MAIL = {MAIL: [1]}
EVERYTHING = Intended("*", "*", "Anything may change.")


def runs_of(name, *pairs):
    return [[{name: old}, {name: new}] for old, new in pairs]


def passes(runs, *intended):
    return report({CASE: runs}, intended, ("old", "new"))[1]


def test_equal_observations_pass_after_one_run():
    runs = [[ONE_MAIL, ONE_MAIL]]
    assert passes(runs)
    assert not needs_another_run(CASE, runs, ())


def test_difference_fails_until_further_runs_refute_it():
    differing, equal = runs_of(MAIL, ([1], [2]), ([1], [1]))
    assert not passes([differing])
    assert needs_another_run(CASE, [differing, equal], ())
    assert passes([differing, equal, equal])
    assert not passes([differing, equal, differing])
    assert not needs_another_run(CASE, [differing, differing], ())


def test_value_that_the_older_release_also_shows_is_noise():
    assert passes(runs_of(MAIL, ([1], [2]), ([2], [2]), ([1], [2])))


def test_missing_observation_is_a_difference():
    assert not passes([[ONE_MAIL | {"effects: receipt": [1]}, ONE_MAIL]])


@pytest.mark.parametrize(
    ("costs", "expected"),
    [([50], True), ([110], True), ([130, 104], True), ([111, 137, 112], False)],
)
def test_cpu_fails_if_every_run_loses_more_than_a_tenth(costs, expected):
    assert passes(runs_of("cpu: client, %", *[(100, cost) for cost in costs])) is expected


@pytest.mark.parametrize(
    "runs",
    [
        [],
        [[{}, {}]],
        [[{NOT_RUN: "ImportError"}, ONE_MAIL]],
        [[ONE_MAIL, {NOT_RUN: "ImportError"}]],
        [[{NOT_RUN: "ImportError"}] * 2] * 2,
        runs_of(FAILURE, (True, True), (True, True)),
        [[ONE_MAIL, {f"failure: {name}": True}] for name in "abc"],
    ],
)
def test_scenario_that_did_not_work_cannot_pass(runs):
    assert not passes(runs, EVERYTHING)


def test_overload_of_both_sides_is_run_again():
    overloaded = runs_of(FAILURE, (True, True))
    assert needs_another_run(CASE, overloaded * 2, ())
    assert not needs_another_run(CASE, overloaded * 3, ())
    assert passes([*overloaded * 2, [ONE_MAIL, ONE_MAIL]])


def test_rehearsal_without_cases_fails():
    assert not report({}, (), ("old", "new"))[1]


def test_failure_of_only_the_older_release_must_be_listed():
    runs = runs_of(FAILURE, (True, None))
    assert not passes(runs)
    assert passes(runs, EVERYTHING)


def test_costs_are_not_compared_with_a_release_that_failed():
    fixed = Intended(CASE, FAILURE, "Likes work.")
    old = {"open: threads": 5}
    new = {"open: threads": 20}
    assert passes([[old | {FAILURE: True}, new]], fixed)
    assert not passes([[old, new]], fixed)


def test_entry_covers_only_its_cases_and_its_value():
    entry = Intended("browsing *", MAIL, "A mail is sent once.", new=[1])
    assert passes(runs_of(MAIL, ([2], [1])), entry)
    assert not passes(runs_of(MAIL, ([2], [3])), entry)
    assert not passes(runs_of(MAIL, ([2], [1])), Intended("editing *", MAIL, "Another case."))


def test_entry_bounds_a_measurement():
    entry = Intended("*", "open: threads", "Logs have a thread.", new=20)
    assert passes(runs_of("open: threads", (5, 20)), entry)
    assert not passes(runs_of("open: threads", (5, 21)), entry)


def test_table_shows_both_values_and_the_reason():
    text, _ = report({CASE: runs_of(MAIL, ([2], [1]))}, [EVERYTHING], ("old", "new"))
    assert EVERYTHING.reason in text
    assert "browsing effects: mail [2] [1] 1/1 flask" in " ".join(text.split())
