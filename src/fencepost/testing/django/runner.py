"""A test runner that isolates a whole Django project, without changes to its test classes."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any

from django.test.runner import DiscoverRunner, ParallelTestSuite, RemoteTestRunner
from django.test.utils import iter_test_cases

from fencepost.testing.django import Isolation

__all__ = ["FencepostRunner"]


@contextlib.contextmanager
def _isolated(suite: Any) -> Iterator[None]:
    with Isolation() as isolation:
        for test in iter_test_cases(suite):
            test.addCleanup(isolation.reset)
        yield


class _WorkerRunner(RemoteTestRunner):
    """Runs one test class in a process of ``--parallel``, on a server of its own."""

    def run(self, test: Any) -> Any:
        with _isolated(test):
            return super().run(test)


class _ParallelSuite(ParallelTestSuite):
    runner_class = _WorkerRunner


class FencepostRunner(DiscoverRunner):
    """Runs every test under ``Isolation``, with an empty server. It supports ``--parallel``.

    Set ``TEST_RUNNER = "fencepost.testing.django.runner.FencepostRunner"``.
    """

    parallel_test_suite = _ParallelSuite

    def run_suite(self, suite: Any, **kwargs: Any) -> Any:
        """Run the tests on a temporary server."""
        with contextlib.nullcontext() if isinstance(suite, _ParallelSuite) else _isolated(suite):
            return super().run_suite(suite, **kwargs)
