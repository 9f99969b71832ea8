"""The site's tasks."""

from django_tasks import task

from rehearsal.sites.common import call_service


@task()
def mail(post):
    call_service("mail", post)


@task()
def buggy(post):
    call_service("buggy", post)
    raise KeyError("price")


@task()
def unstorable(post):
    call_service("unstorable", post)
    return object()
