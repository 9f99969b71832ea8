"""The thread pool behind the sync quorum."""

import contextlib
import gc
import itertools
import sys
import threading

from fencepost.wire.fanout import Workers
from support.until import until_sync


def test_functions_run_concurrently_and_threads_exit_on_close():
    workers, barrier = Workers("concurrent", 4), threading.Barrier(5, timeout=30)
    for _ in range(4):
        workers.submit(barrier.wait)
    assert barrier.wait() in range(5)
    workers.close()
    until_sync(lambda: not any(t.name.startswith("concurrent") for t in threading.enumerate()))


def test_pool_survives_an_interrupt_at_each_call_inside_submit():
    workers = Workers("interrupted", 2)
    for position in range(1, 20):
        done, calls = threading.Event(), itertools.count(1)
        workers.submit(done.set)
        assert done.wait(30)

        def interrupt(_frame, event, _arg, calls=calls, position=position):
            if event in ("call", "c_return") and next(calls) == position:
                raise KeyboardInterrupt

        gc.disable()  # A finalizer must not receive the interrupt.
        try:
            with contextlib.suppress(KeyboardInterrupt):
                sys.setprofile(interrupt)
                workers.submit(int)
                sys.setprofile(None)
        finally:
            gc.enable()
    workers.close()
