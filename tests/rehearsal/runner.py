"""Plays each scenario on both releases at the same time, and repeats those that differ."""

import contextlib
import itertools
import multiprocessing.connection
import os
import sys
import threading
import time
import traceback
from collections import defaultdict
from dataclasses import dataclass
from pathlib import Path

import pytest

from rehearsal import cpu
from rehearsal.comparison import NOT_RUN, needs_another_run
from rehearsal.deployment import Deployment
from rehearsal.scenario import SCENARIOS, Run, concurrently
from rehearsal.servers import Servers
from support.servers.postgres import PostgresProcess

#: A long timeout survives a busy machine, but an outage makes calls wait for all of it.
CLIENT_TIMEOUTS = {"events": 5, "habits": 15, "deploys": 15, "cpu": 30}


@dataclass(frozen=True)
class Setup:
    """What all scenarios share. ``releases`` holds the older release, and then the newer one."""

    releases: list
    postgres: PostgresProcess
    logs: Path
    intended: list
    max_runs: int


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
        deployment.migrate(deployment.previous, deployment.release)
    deployment.stop(deployment.processes)
    deployment.settings = {}
    deployment.start()
    deployment.wait_for_worker()


def install_previous(deployment):
    """Create the older release's tables. A deploy scenario starts the processes itself."""
    deployment.migrate(deployment.previous)


def play(deployments, scenario):
    """Return the observations of both sides, and whether the deployments can be used again."""

    def play_one(run):
        scenario.play(run)
        run.settle()

    is_deploy = scenario.group == "deploys"
    errors = concurrently(guarded(install_previous if is_deploy else prepare), deployments)
    if any(errors):
        return errors, False
    runs = [Run(deployment, scenario.posts) for deployment in deployments]
    errors = concurrently(guarded(play_one), runs)
    if any(errors):
        return errors, False
    # Both sides are observed for the same time, so their background traffic is comparable.
    time.sleep(0.5)
    observations = concurrently(guarded(Run.observations), runs)
    return observations, not (is_deploy or any(run.failed for run in runs))


class Series(multiprocessing.get_context("fork").Process):
    """A process that runs one group of scenarios on one site, and sends each run to ``results``.

    In a single process, the proxies of all sites would wait for each other's turn with the GIL.
    """

    def __init__(self, site, group, names, setup):
        super().__init__(daemon=True)
        self._site = site
        self._group = group
        self._runs = {name: [] for name in names}
        self._setup = setup
        self._numbers = itertools.count(1)

    def start(self):
        self.results, self._sender = multiprocessing.Pipe(duplex=False)
        with self._sender:
            super().start()

    def run(self):
        os.setsid()  # Linux schedules by session, and the proxies must keep up with their sites.
        threading.Thread(target=exit_with_parent, daemon=True).start()
        run_once = self._measure if self._group == "cpu" else self._play
        while names := list(filter(self._is_due, self._runs)):
            run_once(names)

    def _is_due(self, name):
        case = f"{name} {self._site}"
        return needs_another_run(case, self._runs[name], self._setup.intended, self._setup.max_runs)

    @contextlib.contextmanager
    def _deployments(self):
        folder = self._setup.logs / f"{self._site}-{self._group}-{next(self._numbers)}"
        releases = self._setup.releases
        timeout = CLIENT_TIMEOUTS[self._group]
        with contextlib.ExitStack() as stack:
            deployments = []
            for side, release in zip(("old", "new"), releases, strict=True):
                servers = Servers(self._setup.postgres, stack)
                deployment = Deployment(
                    self._site, release, releases[0], servers, folder / side, timeout
                )
                stack.callback(deployment.kill)
                deployments.append(deployment)
            yield deployments

    def _play(self, names):
        while names:
            with self._deployments() as deployments:
                is_usable = True
                while names and is_usable:
                    name = names.pop(0)
                    observations, is_usable = play(deployments, SCENARIOS[name])
                    self._record(name, observations, deployments)

    def _measure(self, names):
        is_repeat = any(self._runs.values())
        with self._deployments() as deployments:
            for name, observations in cpu.measure(deployments, names, is_repeat):
                self._record(name, observations, deployments)

    def _record(self, name, observations, deployments):
        self._runs[name].append(observations)
        self._sender.send((f"{name} {self._site}", observations))
        logs = deployments[0].folder.parent.name
        sys.stderr.write(f"{time.strftime('%X')} {logs}: {name}, run {len(self._runs[name])}\n")


def exit_with_parent():
    multiprocessing.parent_process().join()
    os._exit(1)


def run_cases(cases, setup, jobs):
    """Yield each run with its case. A case whose process crashes yields no further runs."""
    groups = defaultdict(list)
    for case in cases:
        name, site = case.split()
        groups[site, SCENARIOS[name].group if name in SCENARIOS else "cpu"].append(name)
    sites = [Series(*key, names, setup) for key, names in groups.items() if key[1] != "cpu"]
    workloads = [Series(*key, names, setup) for key, names in groups.items() if key[1] == "cpu"]
    yield from run_together(sites, jobs)
    yield from run_together(workloads, 2)


def run_together(waiting, jobs):
    running = []
    while waiting or running:
        while waiting and len(running) < jobs:
            series = waiting.pop(0)
            series.start()
            running.append(series.results)
        for results in multiprocessing.connection.wait(running):
            try:
                yield results.recv()
            except EOFError:
                running.remove(results)
