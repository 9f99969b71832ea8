"""An error ends the term. With ``on_error="raise"``, all but transient ones end the campaign."""

import asyncio
import logging
import time

import pytest

from fencepost import errors
from support.adapters.lock import each_api
from support.until import until

DOWN = errors.Unavailable("down")


@each_api
@pytest.mark.parametrize("failing", ["work", "started", "stopped", "new_leader"])
async def test_transient_errors_end_only_the_term(api, caplog, failing):
    election, fences = api.election(retry=0.01, on_error="raise"), []
    pending = [
        errors.Unavailable("down"),
        errors.OutcomeUnknown("no reply"),
        errors.Overloaded("full"),
        errors.LockTimeout("another lock is busy"),
        errors.LeaseLost("another lock was lost"),
        errors.RefreshRejected("a load expired", reason="expired"),
        ExceptionGroup("tasks", [DOWN, errors.FenceRefused("stale", fence=2**52)]),
    ]

    def fail(term):
        fences.append(term.fence)
        if pending:
            raise pending.pop(0)
        election.stop()

    await api.call(election.run, **{"work": id, failing: fail})
    assert len(set(fences)) == 8
    assert fences[-1] > 2**52
    assert caplog.text.count("the campaign continues") == 7


@each_api
@pytest.mark.parametrize(
    "error",
    [
        KeyError("bug"),
        errors.Refused("bad input"),
        errors.Denied("wrong password"),
        ExceptionGroup("tasks", [DOWN, KeyError("bug")]),
    ],
    ids=lambda error: type(error).__name__,
)
async def test_other_errors_end_the_campaign_and_are_logged(api, caplog, error):
    def fail(term):
        raise error

    def transient(term):
        raise errors.Unavailable("down")

    for work, stopped in ((fail, transient), (transient, fail)):
        caplog.clear()
        with pytest.raises(type(error)):
            await api.call(api.election(on_error="raise").run, work, stopped=stopped)
        [record] = [record for record in caplog.records if "left election 'x'" in record.message]
        assert (record.levelname, record.exc_info[1]) == ("ERROR", error)


@each_api
async def test_follower_repeats_a_callback_that_met_an_outage(api, rival, caplog):
    caplog.set_level(logging.INFO, "fencepost")
    election, seen = api.election(retry=0.01), []

    def new_leader(leader):
        seen.append(leader.identity)
        if len(seen) == 1:
            raise errors.Unavailable("down")
        election.stop()

    async with rival.election(identity="other").lead():
        await api.call(election.run, id, new_leader=new_leader)
    assert seen == ["other", "other"]
    assert "because of stop()" in caplog.text


async def test_failed_cleanup_does_not_undo_a_cancellation(rival, caplog):
    caplog.set_level(logging.INFO, "fencepost")
    terms = []

    async def work(term):
        terms.append(term)
        try:
            await term.sleep(3600)
        finally:
            raise errors.Unavailable("down")

    task = asyncio.create_task(rival.election().run(work))
    await until(lambda: terms)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert "because of CancelledError" in caplog.text


def test_failed_cleanup_does_not_undo_an_exit(client):
    def work(term):
        try:
            raise SystemExit
        finally:
            raise errors.Unavailable("down")

    with pytest.raises(SystemExit):
        client.election("x").run(work)


def test_oversized_description_is_rejected_before_it_is_encoded(client, monkeypatch):
    monkeypatch.setattr("fencepost.election.leader.json", None)
    for options in ({"identity": "{" * 5000}, {"metadata": {"key": "x" * 5000}}):
        with pytest.raises(errors.Refused, match="at most 4096 bytes"):
            client.election("x", **options)


@each_api
@pytest.mark.parametrize("failing", ["work", "started", "stopped", "new_leader"])
async def test_candidate_backs_off_and_campaigns_after_any_error(api, caplog, failing):
    election, times = api.election(retry=0.01), []

    def fail(term):
        times.append(time.monotonic())
        if len(times) == 5:
            election.stop()
        raise ConnectionRefusedError

    await api.call(election.run, **{"work": id, failing: fail})
    assert times[4] - times[3] >= 8 * 0.01
    failures = [record.exc_info[0] for record in caplog.records if record.levelname == "ERROR"]
    assert failures == [ConnectionRefusedError] * 5
    with pytest.raises(ConnectionRefusedError):  # Negative control: the explicit option wins.
        await api.call(api.election(on_error="raise").run, fail)


async def test_error_during_a_cancellation_does_not_continue_the_campaign(rival):
    began = asyncio.Event()

    async def work(term):
        try:
            began.set()
            await asyncio.Event().wait()
        finally:
            raise ConnectionRefusedError

    task = asyncio.create_task(rival.election().run(work))
    await began.wait()
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task


@each_api
async def test_generator_is_refused_as_work(api):
    def rows(term):
        yield

    async def later(term):
        yield

    for callbacks in ({"work": rows}, {"work": later}, {"work": id, "started": rows}):
        with pytest.raises(errors.Refused, match="would never run"):
            await api.call(api.election().run, **callbacks)
