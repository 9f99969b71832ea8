"""Each pair of task options gives the attempts, the result and the dead jobs that it promises."""

import dataclasses

import pytest

from fencepost.jobs import TaskOptions
from fencepost.testing import AsyncDueJobs, DueJobs
from support.option_pairs import BEHAVIOURS, VALUES, behave, covering_sets, expected_run

every_pair = pytest.mark.parametrize(
    "options",
    [each if each.get("key") else each | {"unique": None} for each in covering_sets(VALUES)],
)


def assert_outcomes(options, calls, states):
    for behaviour, state in zip(BEHAVIOURS, states, strict=True):
        attempts, succeeds = expected_run(behaviour, options, 60)
        finished = "gone" if options.get("result_ttl") == 0 else "done"
        assert (calls.count(behaviour), state) == (attempts, finished if succeeds else "dead")


def test_every_option_has_values():
    names = {field.name for field in dataclasses.fields(TaskOptions)}
    assert names - {"name"} == VALUES.keys() - {"key"}


@every_pair
def test_function(client, options):
    queue = client.jobs("mail")
    calls = []

    @queue.job(**options)
    def send(behaviour: str) -> str:
        return behave(behaviour, calls)

    handles = [send.send(behaviour) for behaviour in BEHAVIOURS]
    if options.get("key"):
        assert send.send("succeeds").id == handles[0].id
    DueJobs(queue).advance(days=1)
    assert_outcomes(options, calls, [handle.status().state for handle in handles])
    if options.get("result_ttl") != 0:
        assert handles[0].result() == "succeeds"


@every_pair
async def test_coroutine(aclient, options):
    queue = aclient.jobs("mail")
    calls = []

    @queue.job(**options)
    async def send(behaviour: str) -> str:
        return behave(behaviour, calls)

    handles = [await send.send(behaviour) for behaviour in BEHAVIOURS]
    await AsyncDueJobs(queue).advance(days=1)
    assert_outcomes(options, calls, [(await handle.status()).state for handle in handles])
