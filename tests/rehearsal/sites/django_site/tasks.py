"""The site's tasks."""

from django_tasks import task

from rehearsal.sites.common import call_service, index_title
from rehearsal.sites.django_site.models import Post


@task()
def mail(post):
    call_service("mail", post)


@task()
def index(post):
    index_title(post, Post.objects.get(pk=post).title)


@task()
def buggy(post):
    call_service("buggy", post)
    raise KeyError("price")


@task()
def unstorable(post):
    call_service("unstorable", post)
    return object()
