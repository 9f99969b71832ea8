"""A Django project with a cache, likes and tasks. It also runs on the last release."""

import importlib
import sys

import django
from django.conf import settings
from django.core import mail
from django.core.cache import cache
from django.core.management import call_command
from django.db import transaction

from compat.calls import answer_calls

LIKES = {"MODEL": "blog.Like", "ITEM": "post", "USER": "user", "COUNT": "like_count"}


class Site:
    def open(self, url, namespace, folder):
        """Set Django up. The folder has the app ``blog``."""
        sys.path.append(folder)
        backport = ["django_tasks"] * (django.VERSION < (6, 0))
        settings.configure(
            SECRET_KEY="mixed",
            DEFAULT_AUTO_FIELD="django.db.models.AutoField",
            DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": f"{folder}/db"}},
            INSTALLED_APPS=["blog", "fencepost.integrations.django", *backport],
            CACHES={"default": {"BACKEND": "fencepost.integrations.django.FencepostCache"}},
            TASKS={"default": {"BACKEND": "fencepost.integrations.django.tasks.FencepostBackend"}},
            FENCEPOST={
                "LOCATION": url,
                "OPTIONS": {"namespace": namespace, "timeout": 60},
                "LIKES": {"posts": LIKES | {"LIKED_AT": None}},
            },
        )
        django.setup()
        call_command("migrate", run_syncdb=True, verbosity=0)
        self.posts = importlib.import_module("blog.models").Post.objects
        self.posts.get_or_create(pk=1)
        self.double = importlib.import_module("blog.tasks").double
        self.likes = importlib.import_module("fencepost.integrations.django.likes").get_likes(
            "posts"
        )

    def cache(self, method, *arguments):
        return getattr(cache, method)(*arguments)

    def load(self, key, value):
        return cache.get_or_set(key, lambda: value)

    def begin(self):
        self.block = transaction.atomic()
        self.block.__enter__()
        self.posts.update(like_count=0)

    def commit(self):
        self.block.__exit__(None, None, None)

    def like(self, user):
        return self.likes.like(1, user).count

    def delete_like(self, user):
        self.posts.get().like_set.filter(user=user).delete()

    def saved_likes(self):
        self.likes.drain(60)
        post = self.posts.get()
        return post.like_count, sorted(post.like_set.values_list("user", flat=True))

    def enqueue(self, number):
        return self.double.enqueue(number).id

    def enqueue_chain(self, number):
        from fencepost.integrations.django.tasks import chain, step  # The last release has none.
        from fencepost.jobs import PREVIOUS

        return chain.enqueue(step(self.double, number), step(self.double, PREVIOUS)).id

    def replay(self, result_id):
        return self.double.get_backend().queue().dead.replay(result_id)

    def use_mail_server(self, port):
        mail.DNS_NAME._fqdn = "site.test"
        settings.EMAIL_BACKEND = "fencepost.integrations.django.mail.QueuedBackend"
        settings.EMAIL_HOST, settings.EMAIL_PORT = "127.0.0.1", port

    def send_mail(self, recipient):
        mail.send_mail("Hello", "", None, [recipient])

    def work(self):
        call_command("fencepost_worker", "--burst", verbosity=0)

    def result(self, result_id):
        return self.double.get_backend().get_result(result_id).return_value


if __name__ == "__main__":
    answer_calls(Site())
