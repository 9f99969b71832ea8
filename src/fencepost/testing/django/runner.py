"""A test runner that isolates a whole Django project, without changes to its test classes."""

import contextlib
import functools
import os
from argparse import ArgumentParser
from collections.abc import Iterator
from typing import Any, Final
from unittest import TestCase, mock

from django import test as django_test
from django.test.runner import DiscoverRunner, ParallelTestSuite, RemoteTestRunner

from fencepost.testing.django import Isolation, keep_likes_pending
from fencepost.testing.shared import PARENT_VARIABLE, SharedServer, is_configured

__all__ = ["FencepostRunner"]

_running: Final[list[Isolation]] = []
"""The isolation of each suite that this process is running."""


@functools.cache
def _wrap_set_up_class() -> None:
    """Make ``TestCase`` empty the server of a running suite after ``setUpTestData``.

    A reset in ``run()`` would be too late, because Django sets up each test before it calls that.
    Call this before the tests are imported, because freezegun keeps the method that it finds.
    """
    set_up_class = vars(django_test.TestCase)["setUpClass"]

    def set_up_and_reset(cls: type) -> None:
        set_up_class.__get__(None, cls)()
        for isolation in _running:
            isolation.reset()

    django_test.TestCase.setUpClass = classmethod(set_up_and_reset)


@contextlib.contextmanager
def _resetting(isolation: Isolation, pending_likes: bool) -> Iterator[None]:
    """Empty the server now, and after each ``setUpTestData`` and each test in the block."""
    run = TestCase.run

    # Nothing is stored on the test, because Django pickles it to report a subtest.
    def run_and_reset(test: TestCase, result: Any = None) -> Any:
        try:
            with keep_likes_pending() if pending_likes else contextlib.nullcontext():
                return run(test, result)
        finally:
            isolation.reset()

    _wrap_set_up_class()
    isolation.reset()
    _running.append(isolation)
    try:
        with mock.patch.object(TestCase, "run", run_and_reset):
            yield
    finally:
        _running.pop()


@functools.cache
def _isolate_worker() -> Isolation:
    """Give a process of ``--parallel`` a server or a namespace of its own."""
    return Isolation().__enter__()


def _before_django_setup(*_: object) -> None:
    _wrap_set_up_class()
    _isolate_worker()


class _WorkerRunner(RemoteTestRunner):
    """Runs one test class in a process of ``--parallel``."""

    pending_likes = False

    def run(self, test: Any) -> Any:
        with _resetting(_isolate_worker(), self.pending_likes):
            return super().run(test)


class _PendingWorkerRunner(_WorkerRunner):
    pending_likes = True


class _ParallelSuite(ParallelTestSuite):
    runner_class = _WorkerRunner
    process_setup = _before_django_setup  # Django calls it unless the worker is forked.


class FencepostRunner(DiscoverRunner):
    """Runs discovery, migrations, checks and tests under ``Isolation``. It supports ``--parallel``.

    Set ``TEST_RUNNER = "fencepost.testing.django.runner.FencepostRunner"``.
    """

    parallel_test_suite = _ParallelSuite
    _isolation: Isolation | None = None

    def __init__(self, *args: Any, pending_likes: bool = False, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.pending_likes = pending_likes

    @classmethod
    def add_arguments(cls, parser: ArgumentParser) -> None:
        """Add ``--pending-likes`` to the options of ``manage.py test``."""
        super().add_arguments(parser)
        parser.add_argument(
            "--pending-likes",
            action="store_true",
            help="Keep the likes of each test pending until drain().",
        )

    def setup_test_environment(self, **kwargs: Any) -> None:
        """Start the temporary server, before Django imports the tests."""
        super().setup_test_environment(**kwargs)
        _wrap_set_up_class()
        self._isolation = Isolation().__enter__()

    def teardown_test_environment(self, **kwargs: Any) -> None:
        """Stop the temporary server."""
        if self._isolation is not None:
            self._isolation.__exit__()
            self._isolation = None
        super().teardown_test_environment(**kwargs)

    def run_suite(self, suite: Any, **kwargs: Any) -> Any:
        """Run each test on an empty server."""
        with contextlib.ExitStack() as stack:
            if not isinstance(suite, _ParallelSuite):
                isolation = self._isolation or stack.enter_context(Isolation())
                stack.enter_context(_resetting(isolation, self.pending_likes))
            else:
                if self.pending_likes:
                    suite.runner_class = _PendingWorkerRunner
                if is_configured():  # Django ends its workers without a chance to clean up.
                    prefix = stack.enter_context(SharedServer()).prefix
                    stack.enter_context(mock.patch.dict(os.environ, {PARENT_VARIABLE: prefix}))
            return super().run_suite(suite, **kwargs)
