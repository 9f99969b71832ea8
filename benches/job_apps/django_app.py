"""A task of Django's task framework, on fencepost's backend."""

from django_tasks import task

from benches.job_apps import work


@task
def job(kind: str, id: int) -> None:
    work(kind, id)


send = job.enqueue
