"""What release 2.1.0 added to the stored data of a Django site. Its settings need a process of their own."""

import importlib
import json
from unittest import mock

import django
from django.conf import settings
from django.core import mail
from django.core.cache import cache
from django.core.management import call_command

from fencepost import Client
from support.servers.smtp import SmtpServer

ANN, BOB, CY = (f"{name}@example.test" for name in ("ann", "bob", "cy"))
SCORES = {"ann": 1.5, "bob": 2.0}


def zero(id: int) -> int:
    return 0


class Site:
    """A site with a tenant in its cache's keys, queued mail, and a task that needs a database."""

    def __init__(self, url, smtp, database_folder, ttl=3600):
        self.tenant = "acme"
        self.saved = []
        settings.configure(
            SECRET_KEY="compatibility",
            INSTALLED_APPS=[
                "fencepost.integrations.django",
                *["django_tasks"] * (django.VERSION < (6, 0)),
            ],
            DATABASES={
                "default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"},
                "reports": {
                    "ENGINE": "django.db.backends.sqlite3",
                    "NAME": f"{database_folder}/db",
                },
            },
            CACHES={
                "default": {
                    "BACKEND": "fencepost.integrations.django.FencepostCache",
                    "KEY_FUNCTION": lambda key, *_: f"{self.tenant}:{key}",
                }
            },
            TASKS={"default": {"BACKEND": "fencepost.integrations.django.tasks.FencepostBackend"}},
            FENCEPOST={"LOCATION": url, "OPTIONS": {"timeout": 30}},
            EMAIL_BACKEND="fencepost.integrations.django.mail.QueuedBackend",
            EMAIL_HOST="127.0.0.1",
            EMAIL_PORT=smtp.port,
        )
        django.setup()
        mail.DNS_NAME._fqdn = "site.test"
        self.report = importlib.import_module("compat.tasks_2_1").report
        self.client = Client.from_url(url, timeout=30)
        self.totals = self.client.cache("totals", ttl=ttl, beta=0)
        drafts = self.client.cache("drafts", ttl=ttl, beta=0, shards=1, on_down="raise")
        self.writer = drafts.behind(self.saved.extend, gate=None, auto_flush=False)
        self.total = self.totals.cached("total:{id}")(zero)
        self.draft = drafts.cached("draft:{id}")(zero)

    def work(self):
        call_command("fencepost_worker", "--burst", verbosity=0)


def populate(url, ttl):
    with SmtpServer() as smtp:
        site = Site(url, smtp, "/missing", ttl)
        cache.zadd("scores", SCORES)
        site.totals.set(site.total.key(1), 10)
        site.writer.set(site.draft.key(2), 20)

        smtp.replies[BOB] = "450 try again"
        mail.send_mail("Partly sent", "Hello", None, [ANN, BOB])
        tasks = "fencepost.integrations.django.tasks"
        with mock.patch(f"{tasks}.runner.UNFINISHED_TTL", ttl):
            cache.set("report", site.report.enqueue().id, None)
            site.work()
        assert smtp.recipients == [ANN]

        message = mail.EmailMultiAlternatives("Waiting", "Grüße", None, [CY])
        message.attach_alternative("<p>Grüße</p>", "text/html")
        message.attach("ticket.bin", b"\x00\xff", "application/octet-stream")
        message.send()


def check(url, database_folder):
    with SmtpServer() as smtp:
        site = Site(url, smtp, database_folder)
        assert dict(cache.zrange("scores", 0, -1, withscores=True)) == SCORES
        check_tenants(site)

        result_id = cache.get("report")
        stored = site.client.command("HVALS", f"fp:django-task:{result_id}")
        assert ["reports"] in [json.loads(field).get("databases") for field in stored]
        site.report.get_backend().queue().retry_now()
        site.work()
        assert site.report.get_result(result_id).return_value == 49

        assert sorted((to, sent["Subject"]) for to, sent in smtp.mails) == [
            (BOB, "Partly sent"),
            (CY, "Waiting"),
        ]
        sent = dict(smtp.mails)[CY]
        assert sent.get_body(["html"]).get_content().strip() == "<p>Grüße</p>"
        assert [part.get_content() for part in sent.iter_attachments()] == [b"\x00\xff"]


def check_tenants(site):
    assert (site.total(1), site.draft(2)) == (10, 20)
    site.tenant = "globex"
    assert (site.total(1), site.draft(2)) == (0, 0)
    site.tenant = "acme"
    assert site.writer.drain(60) == 0
    assert [entry.value for entry in site.saved] == [20]
