"""The semaphore and read/write lock scripts under a simulated clock, with negative controls."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from fencepost.lock.protocol import AcquireRequest
from fencepost.lock.scripts import SHARED_SCRIPTS, Scripts
from fencepost.testing import Sandbox, ScratchServer, ServerState
from support.explore import mutate
from support.require import require
from support.servers.valkey import ServerProcess, find_binary
from support.worlds.shares import ShareWorld


@pytest.fixture(scope="module", params=["valkey", "redis"])
def scratch(request: pytest.FixtureRequest) -> Iterator[ScratchServer]:
    require(request.param, find_binary(request.param) is not None)
    with ServerProcess(request.param) as server, ScratchServer(server.url) as scratch:
        yield scratch


class Clock:
    """Runs scripts at chosen server times."""

    def __init__(self, scratch: ScratchServer, scripts: Scripts, permits: int | None = 2) -> None:
        self.sandbox, self.state = Sandbox(scratch.port), ServerState()
        self.world = ShareWorld(scripts, permits=permits)
        self.now_ms = 1_000_000

    def run(self, call: Any, after_ms: int = 0) -> str:
        self.now_ms += after_ms
        reply, self.state = self.sandbox.run(self.state._replace(clock_ms=self.now_ms), call)
        assert isinstance(reply, list), reply
        return str(reply[0].decode())

    def take(self, attempt: str, share: Any = 1, after_ms: int = 0, **overrides: Any) -> str:
        self.world.holder(attempt, share)
        target = self.world.targets[attempt]
        return self.run(
            target.acquire_call(
                AcquireRequest(attempt, "me", 10.0, overrides.pop("wait", 0.0), **overrides)
            ),
            after_ms,
        )


NEVER_REAPS = mutate(
    SHARED_SCRIPTS,
    "acquire",
    "    remove_share(shares, ends, attempt)\n",
    "    if false then return end\n",
)


@pytest.mark.parametrize("scripts", [SHARED_SCRIPTS, NEVER_REAPS], ids=["reaps", "never reaps"])
def test_unrenewed_permit_expires(scratch: ScratchServer, scripts: Scripts) -> None:
    clock = Clock(scratch, scripts)
    target = clock.world.target
    assert clock.take("dead") == clock.take("lives") == "TAKEN"
    assert clock.run(target.renew_call("lives", 10.0), 9_000) == "RENEWED"
    assert clock.take("b") == "HELD"
    expected = "TAKEN" if scripts is SHARED_SCRIPTS else "HELD"
    assert clock.take("b", after_ms=1_000) == expected
    assert clock.take("c") == "HELD"


RENEWS_EXPIRED = mutate(
    SHARED_SCRIPTS,
    "renew",
    "if end_ms <= now_ms or redis.call('HEXISTS', shares, attempt) == 0 then return {'LOST'} end\n",
)


@pytest.mark.parametrize("scripts", [SHARED_SCRIPTS, RENEWS_EXPIRED], ids=["real", "control"])
def test_renewal_does_not_recreate_a_lost_permit(scratch: ScratchServer, scripts: Scripts) -> None:
    clock = Clock(scratch, scripts)
    target = clock.world.target
    assert clock.take("a") == "TAKEN"
    assert clock.run(target.renew_call("never", 10.0)) == (
        "LOST" if scripts is SHARED_SCRIPTS else "RENEWED"
    )
    assert clock.run(target.renew_call("a", 10.0), 10_000) == (
        "LOST" if scripts is SHARED_SCRIPTS else "RENEWED"
    )


def test_releasing_an_expired_permit_reports_loss(scratch: ScratchServer) -> None:
    clock = Clock(scratch, SHARED_SCRIPTS)
    target = clock.world.target
    assert clock.take("a") == "TAKEN"
    assert clock.run(target.release_call("a"), 9_999) == "RELEASED"
    assert clock.take("b") == "TAKEN"
    assert clock.run(target.release_call("b"), 10_000) == "LOST"
    assert clock.take("c", 2) == "TAKEN"  # Both permits are free.


ANY_READER = mutate(SHARED_SCRIPTS, "acquire", "  if head_rank < rank then return math.huge end\n")


@pytest.mark.parametrize("scripts", [SHARED_SCRIPTS, ANY_READER], ids=["real", "control"])
def test_waiting_writer_blocks_readers_until_its_entry_expires(
    scratch: ScratchServer, scripts: Scripts
) -> None:
    clock = Clock(scratch, scripts, permits=None)
    assert clock.take("r", "read") == "TAKEN"
    assert clock.take("w", "write", wait=5.0) == "HELD"
    assert clock.take("s", "read", after_ms=1_499) == (
        "HELD" if scripts is SHARED_SCRIPTS else "TAKEN"
    )
    assert clock.take("t", "read", after_ms=1) == "TAKEN"


def test_a_writer_passes_readers_that_wait_and_readers_pass_each_other(
    scratch: ScratchServer,
) -> None:
    clock = Clock(scratch, SHARED_SCRIPTS, permits=None)
    assert clock.take("w", "write") == "TAKEN"
    assert clock.take("r", "read", wait=5.0) == "HELD"
    assert clock.take("s", "read", wait=5.0) == "HELD"
    assert clock.run(clock.world.target.release_call("w")) == "RELEASED"
    assert clock.take("v", "write") == "TAKEN"  # It overtakes the waiting readers.
    assert clock.run(clock.world.target.release_call("v")) == "RELEASED"
    assert clock.take("s", "read", wait=5.0) == "TAKEN"  # Readers do not block each other.
    assert clock.take("t", "read") == "TAKEN"
    assert clock.take("r", "read", wait=5.0) == "TAKEN"


ALWAYS_PASSES = mutate(SHARED_SCRIPTS, "acquire", "and overtaken <= overtakes then", "then")


@pytest.mark.parametrize(
    "scripts", [SHARED_SCRIPTS, ALWAYS_PASSES], ids=["counts", "does not count"]
)
def test_fair_semaphore_prevents_overtaking(scratch: ScratchServer, scripts: Scripts) -> None:
    clock = Clock(scratch, scripts)
    assert clock.take("a", 1, overtakes=0) == "TAKEN"
    assert clock.take("heavy", 2, wait=5.0, overtakes=0) == "HELD"
    assert clock.take("b", 1, overtakes=0) == ("HELD" if scripts is SHARED_SCRIPTS else "TAKEN")


@pytest.mark.parametrize("bad", ["0", "-1", "1.5", "x", "", "1e9", "05"])
@pytest.mark.parametrize("which", [2, 7, 8], ids=["ttl_ms", "weight", "permits"])
def test_invalid_number_is_rejected_before_any_write(
    scratch: ScratchServer, which: int, bad: str
) -> None:
    sandbox, state = Sandbox(scratch.port), ServerState()
    call = ShareWorld(permits=2).target.acquire_call(AcquireRequest("a", "me", 10.0, 0.0))
    call.args = (*call.args[:which], bad, *call.args[which + 1 :])
    reply, after = sandbox.run(state, call)
    assert "positive integers" in str(reply)
    assert after == state
