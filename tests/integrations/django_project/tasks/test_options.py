"""Each pair of options, of a task or of its backend, gives the attempts and results it promises."""

import pytest
from django.conf import settings

from fencepost import Refused
from fencepost.integrations.django.tasks import backend, task_options
from fencepost.integrations.django.tasks.framework import exceptions, signals, task_backends
from fencepost.integrations.django.tasks.options import OwnOptions, declared
from fencepost.testing import DueJobs
from integrations.django_project.forum import tasks
from support.option_pairs import BEHAVIOURS, covering_sets, expected_run


@pytest.fixture
def finished():
    """The last status that ``task_finished`` reported for each task."""
    statuses = {}

    def receiver(task_result, **_):
        statuses[task_result.id] = task_result.status

    tasks.calls.clear()
    signals.task_finished.connect(receiver)
    yield statuses
    signals.task_finished.disconnect(receiver)
    declared.pop(tasks.send_mail.module_path, None)


def run_and_check(options, finished):
    results = {behaviour: tasks.send_mail.enqueue(behaviour) for behaviour in BEHAVIOURS}
    if options.get("key"):
        tasks.send_mail.enqueue("succeeds")
    DueJobs(task_backends["default"].queue()).advance(days=1)
    for behaviour, result in results.items():
        attempts, succeeds = expected_run(behaviour, options, 60 if "retry_on" in options else 0)
        status = "SUCCESSFUL" if succeeds else "FAILED"
        assert (tasks.calls.count(behaviour), finished[result.id]) == (attempts, status)
        if options.get("result_ttl") != 0:
            result.refresh()
            assert (result.status, result.attempts) == (status, attempts)
        elif succeeds:
            with pytest.raises(exceptions.TaskResultDoesNotExist):
                result.refresh()


@pytest.mark.parametrize("options", covering_sets(OwnOptions.__optional_keys__))
def test_options_of_a_task(options, finished):
    if options.get("unique") and not options.get("key"):
        with pytest.raises(Refused, match="key"):
            task_options(**options)
        options = {**options, "unique": None}
    task_options(**options)(tasks.send_mail)
    run_and_check(options, finished)


@pytest.mark.parametrize("options", covering_sets(backend._TASK_OPTIONS))
def test_options_of_the_backend(configure, options, finished):
    configure(TASKS={"default": {**settings.TASKS["default"], "OPTIONS": options}})
    run_and_check(options, finished)
