"""Plays each scenario on both releases at the same time, and repeats those that differ."""

import contextlib
import itertools
import sys
import time
import traceback
from collections import defaultdict

import pytest

from rehearsal import cpu
from rehearsal.comparison import NOT_RUN, needs_another_run
from rehearsal.deployment import Deployment
from rehearsal.scenario import SCENARIOS, Run, concurrently


def guarded(function):
    """Make a step return an observation instead of raising an error."""

    def call(*arguments):
        try:
            return function(*arguments) or {}
        except (Exception, pytest.skip.Exception) as error:  # A missing program causes a skip.
            traceback.print_exc()
            return {NOT_RUN: f"{type(error).__name__}: {error}"}

    return call


def prepare(deployment):
    """Start a site, or restart it if the last scenario has changed its settings."""
    if deployment.processes and not deployment.settings:
        return
    if not deployment.settings:
        deployment.migrate()
    deployment.stop(deployment.processes)
    deployment.settings = {}
    deployment.start()
    deployment.wait_for_worker()


def play(deployments, scenario):
    """Return the observations of both sides, and whether the deployments can be used again."""

    def play_one(run):
        scenario.play(run)
        run.settle()

    errors = concurrently(guarded(prepare), deployments)
    if any(errors):
        return errors, False
    runs = [Run(deployment, scenario.posts) for deployment in deployments]
    errors = concurrently(guarded(play_one), runs)
    if any(errors):
        return errors, False
    # Both sides are observed for the same time, so their background traffic is comparable.
    time.sleep(0.5)
    observations = concurrently(guarded(Run.observations), runs)
    return observations, not any(run.failed for run in runs)


class Runner:
    """Appends runs to the lists in ``cases``, and calls ``save`` after each."""

    def __init__(self, releases, postgres, folder, cases, save):
        self._releases = releases
        self._postgres = postgres
        self._folder = folder
        self._cases = cases
        self._save = save
        self._numbers = itertools.count(1)

    def run(self, intended, max_runs):
        """Run the sites together, and then the CPU workloads alone."""
        groups = defaultdict(list)
        for case in self._cases:
            name, variant = case.split()
            groups[variant, SCENARIOS[name].group if name in SCENARIOS else "cpu"].append(name)

        def is_due(case):
            runs = self._cases[case]
            return len(runs) < max_runs and needs_another_run(case, runs, intended)

        @guarded
        def run_group(key):
            variant, group = key
            run_once = self._measure if group == "cpu" else self._play
            while names := [name for name in groups[key] if is_due(f"{name} {variant}")]:
                run_once(variant, names)

        concurrently(run_group, [key for key in groups if key[1] != "cpu"], len(groups))
        concurrently(run_group, [key for key in groups if key[1] == "cpu"], 1)

    @contextlib.contextmanager
    def _deployments(self, variant):
        site, defaults = variant.split("/")
        folder = self._folder / f"{next(self._numbers)}-{site}-{defaults}"
        previous = self._releases[0]
        with contextlib.ExitStack() as stack:
            yield [
                Deployment(site, defaults, release, previous, self._postgres, folder / side, stack)
                for side, release in zip(("old", "new"), self._releases, strict=True)
            ]

    def _play(self, variant, names):
        while names:
            with self._deployments(variant) as deployments:
                is_usable = True
                while names and is_usable:
                    name = names.pop(0)
                    observations, is_usable = play(deployments, SCENARIOS[name])
                    self._record(f"{name} {variant}", observations, deployments)

    def _measure(self, variant, names):
        with self._deployments(variant) as deployments:
            for name, observations in cpu.measure(deployments, names):
                self._record(f"{name} {variant}", observations, deployments)

    def _record(self, case, observations, deployments):
        self._cases[case].append(observations)
        self._save()
        logs = deployments[0].folder.parent.name
        sys.stderr.write(
            f"{time.strftime('%X')} {case}, run {len(self._cases[case])}, logs/{logs}\n"
        )
