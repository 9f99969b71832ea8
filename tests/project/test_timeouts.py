"""A hung test cannot hang the run."""

import pytest

from support.process import TESTS, python_path

SUITE = """
import signal, pytest

@pytest.fixture
def resource():
    yield
    assert signal.getitimer(signal.ITIMER_REAL)[0] > 0

def test_fails(resource):
    assert not resource.exists()
"""
# Each hang ends after a minute, so that a broken watchdog leaves no process behind.
HANGS = """
import asyncio, contextlib, os, signal, threading, time, pytest

async def refuse_to_end():
    end = time.monotonic() + 60
    while time.monotonic() < end:
        with contextlib.suppress(BaseException):
            await asyncio.sleep(0.05)

@pytest.fixture
def anyio_backend():
    return "asyncio"

@pytest.mark.anyio
async def test_task():
    pytest.task = asyncio.create_task(refuse_to_end())
    await asyncio.sleep(60)  # After the timeout, AnyIO waits for the task.

def test_fork():
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGALRM])
    is_child = os.fork() == 0
    time.sleep(120 if is_child else 60)
    os._exit(0)

def test_thread():
    threading.Thread(target=time.sleep, args=[60]).start()

@pytest.mark.timeout(60)
def test_slow():
    time.sleep(5)  # This outlasts the limit of a test without the mark.
"""
TIMEOUT = "--timeout=2"


@pytest.fixture
def run(pytester, monkeypatch):
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.setenv("PYTHONPATH", python_path(TESTS))

    def run(suite, *options, protected=True, timeout=50):
        pytester.makepyfile(test_suite=suite)
        plugins = ["-ppytest_timeout", "-panyio.pytest_plugin", "-pxdist.plugin"]
        plugins += ["-psupport.timeouts"] * protected
        return pytester.runpytest_subprocess(*plugins, *options, timeout=timeout)

    return run


@pytest.mark.parametrize("protected", [True, False], ids=["protected", "control"])
def test_teardown_after_a_failure_has_a_time_limit(run, protected):
    result = run(SUITE, "--timeout=300", protected=protected)
    result.assert_outcomes(failed=1, errors=0 if protected else 1)


@pytest.mark.parametrize(
    ("test", "activity"), [("task", "test_suite.py::test_task"), ("thread", "the exit")]
)
def test_hang_is_aborted_and_named(run, test, activity):
    result = run(HANGS, TIMEOUT, f"-ktest_{test}")
    assert result.ret != 0
    result.stderr.fnmatch_lines([f"Aborting '{activity}', which has hung for 4 s"])


def test_hung_worker_with_a_fork_is_reported_with_its_test(run):
    result = run(HANGS, TIMEOUT, "-ktest_fork", "-n1", "--max-worker-restart=0")
    result.stdout.fnmatch_lines(["*crashed while running 'test_suite.py::test_fork'*"])


def test_hung_collection_is_aborted(run):
    result = run("import time; time.sleep(60)", TIMEOUT)
    result.stderr.fnmatch_lines(["Aborting 'the collection'*", "*test_suite.py*line 1 in <module>"])


def test_short_timeout_does_not_limit_the_collection(run):
    suite = "import time; time.sleep(5)\ndef test_it(): ..."
    run(suite, TIMEOUT, "-otimeout=300").assert_outcomes(passed=1)


def test_worker_that_hangs_after_its_tests_is_aborted(run, pytester):
    hook = 'if hasattr(session.config, "workerinput"): time.sleep(60)'
    pytester.makeconftest(f"import time\ndef pytest_sessionfinish(session):\n    {hook}")
    result = run("def test_it(): ...", TIMEOUT, "-n1", "--max-worker-restart=0")
    result.stderr.fnmatch_lines(["Aborting 'the exit'*"])


def test_mark_extends_the_limit(run):
    run(HANGS, TIMEOUT, "-ktest_slow").assert_outcomes(passed=1)


def test_negative_control_task_outlasts_the_timeout_without_the_watchdog(run, pytester):
    with pytest.raises(pytester.TimeoutExpired):
        run(HANGS, TIMEOUT, "-ktest_task", protected=False, timeout=8)
