"""A lease's release that reaches its event loop just as that loop ends."""

import asyncio
import contextlib
import inspect

import pytest

from fencepost.journal.pairing import presence


@pytest.mark.parametrize("is_closed", [False, True])
def test_work_that_its_loop_never_starts_is_closed(monkeypatch, is_closed):
    monkeypatch.setattr(presence, "_RELEASE_TIMEOUT", 0.001)
    work = asyncio.sleep(0)
    with contextlib.closing(asyncio.new_event_loop()) as loop:
        if is_closed:
            loop.close()
        with pytest.raises(RuntimeError if is_closed else TimeoutError):
            presence._run_on(loop, work)
    assert inspect.getcoroutinestate(work) == inspect.CORO_CLOSED
