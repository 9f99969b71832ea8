"""The event-loop timers that start lease renewal and enforce ``load_timeout``."""

import asyncio
import gc
import weakref

from fencepost.cache.engine.timeout import call_later_on_loop
from support.until import until


async def test_timer_keeps_its_own_deadline_after_an_earlier_one_is_cancelled():
    loop, fired = asyncio.get_running_loop(), []
    call_later_on_loop(0.05, lambda: fired.append("cancelled")).cancel()
    await asyncio.sleep(0.03)
    started = loop.time()
    call_later_on_loop(0.05, lambda: fired.append(loop.time() >= started + 0.05))
    await until(lambda: fired)
    assert fired == [True]


async def test_short_timers_do_not_wait_for_a_long_one():
    fired = []
    call_later_on_loop(3600, lambda: fired.append("long"))
    for count in (1, 2):  # The second timer starts after its queue has become empty.
        call_later_on_loop(0.001, lambda: fired.append("short"))
        await until(lambda count=count: len(fired) == count)
    assert fired == ["short", "short"]


async def test_failing_callback_does_not_stop_later_timers():
    errors, fired = [], []
    asyncio.get_running_loop().set_exception_handler(lambda _, info: errors.append(info))
    call_later_on_loop(0.001, lambda: 1 / 0)
    call_later_on_loop(0.001, lambda: fired.append(True))
    await until(lambda: fired)
    assert [type(info["exception"]) for info in errors] == [ZeroDivisionError]


def test_pending_timer_does_not_keep_a_closed_loop_alive():
    async def main():
        call_later_on_loop(3600, print)
        return weakref.ref(asyncio.get_running_loop())

    loop = asyncio.run(main())
    gc.collect()
    assert loop() is None
