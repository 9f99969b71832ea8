"""Background threads and tasks, their failure log, and fork callbacks."""

import asyncio
import contextlib
import logging
import math
import os
import queue
import threading
import weakref

from fencepost._core.background import BackgroundTask, BackgroundThread, FailureLog


def scripted(*results):
    remaining = list(results)

    def step():
        result = remaining.pop(0)
        if isinstance(result, Exception):
            raise result
        return result

    return step, remaining


@contextlib.contextmanager
def running(thread):
    thread.start(owned=True)
    try:
        yield thread
    finally:
        thread.stop()


def levels(caplog):
    return [record.levelname for record in caplog.records if "sweep" in record.getMessage()]


def test_flapping_activity_is_logged_once_per_exception_type(caplog):
    caplog.set_level(logging.INFO, "fencepost")
    log = FailureLog("sweep")
    for _ in range(10):
        log.failed(OSError("line\nbreak"))
        log.succeeded()
    assert "line\\nbreak" in caplog.text
    assert "Traceback" not in caplog.text
    log.failed(KeyError("bug"))
    assert levels(caplog) == ["WARNING", "INFO", "WARNING"]


def test_second_outage_within_the_interval_is_logged_once_it_lasts(caplog, monkeypatch):
    caplog.set_level(logging.INFO, "fencepost")
    now = [0.0]
    monkeypatch.setattr("fencepost._core.background.clock", lambda: now[0])
    log = FailureLog("sweep")
    for _ in range(2):
        for _ in range(5):
            now[0] += 1
            log.failed(OSError())
        log.succeeded()
    assert levels(caplog) == ["WARNING", "INFO", "WARNING", "INFO"]


def test_thread_retries_and_logs_recovery(caplog):
    caplog.set_level(logging.INFO, "fencepost")
    step, remaining = scripted(OSError(), OSError(), 0, None)
    with running(BackgroundThread("sweep", step)) as thread:
        thread.join(30)
        assert not thread.running
    assert not remaining
    assert levels(caplog) == ["WARNING", "INFO"]


def test_start_during_last_step_is_not_lost():
    steps = []

    def step():
        steps.append(threading.current_thread())
        if len(steps) == 1:
            thread.start()

    thread = BackgroundThread("sweep", step)
    thread.start()
    thread.join(30)
    assert steps == [steps[0]] * 2


def test_thread_wakes_and_restarts_until_closed():
    steps = queue.Queue()
    thread = BackgroundThread("sweep", lambda: steps.put(1) or math.inf)
    for _ in range(2):
        with running(thread):
            steps.get(timeout=30)
            thread.wake()
            steps.get(timeout=30)
    thread.close()
    thread.start()
    assert not thread.running
    assert steps.empty()


def test_forked_child_has_no_thread():
    with running(BackgroundThread("sweep", lambda: math.inf)) as thread:
        child = os.fork()
        if not child:
            os._exit(thread.running)
        assert os.waitpid(child, 0)[1] == 0
        assert thread.running


def test_fork_callback_does_not_keep_its_object_alive():
    reference = weakref.ref(BackgroundThread("sweep", lambda: None))
    assert reference() is None


async def test_task_retries_wakes_and_logs_recovery(caplog):
    caplog.set_level(logging.INFO, "fencepost")
    script, remaining = scripted(OSError(), math.inf, None)
    steps = asyncio.Queue()

    async def step():
        result = script()
        steps.put_nowait(result)
        return result

    async with asyncio.timeout(30), BackgroundTask("sweep", step) as task:
        await steps.get()
        assert remaining == [None]
        task.wake()
        await steps.get()
        assert not task.running
    assert levels(caplog) == ["WARNING", "INFO"]


async def test_task_stops_when_step_swallows_cancellation():
    entered = asyncio.Event()

    async def step():
        entered.set()
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.Event().wait()
        return math.inf

    async with asyncio.timeout(30), BackgroundTask("sweep", step) as task:
        await entered.wait()
    assert "sweep" not in [task.get_name() for task in asyncio.all_tasks()]
    assert not task.running
