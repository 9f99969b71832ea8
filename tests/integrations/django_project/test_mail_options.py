"""The queue, the priority and the limits of queued mail, with and without ``MAILERS``."""

import importlib
import json
import sys
import threading

import django
import pytest
from django.conf import settings
from django.core import mail
from django.core.mail.backends.base import BaseEmailBackend

from fencepost.integrations.django.mail.checks import check_mailers
from fencepost.integrations.django.tasks import framework
from fencepost.integrations.django.tasks.options import declared
from fencepost.jobs import RateLimit
from integrations.django_project.forum import tasks
from support import preloaded
from support.servers.smtp import SmtpServer
from support.until import until_sync

QUEUED = "fencepost.integrations.django.mail.QueuedBackend"
HAS_MAILERS = django.VERSION >= (6, 1)
needs_mailers = pytest.mark.skipif(not HAS_MAILERS, reason="MAILERS needs Django 6.1")
pytestmark = pytest.mark.filterwarnings("ignore::PendingDeprecationWarning")


class Server(BaseEmailBackend):
    """It lists each mail that arrives, and answers once ``is_responsive`` is set."""

    def __init__(self, fail_silently=False, **options):
        super().__init__(**options)

    def send_messages(self, messages):
        self.arrived.extend(message.subject for message in messages)
        self.is_responsive.wait(60)
        if messages[0].subject == "fails":
            raise ConnectionResetError
        return 1


@pytest.fixture(params=["mailers", "settings"][not HAS_MAILERS :])
def site(request, configure, monkeypatch):
    """A function that sets the mail's options, and declares its task as a new process would."""
    from fencepost.integrations.django.mail import delivery

    monkeypatch.setattr(mail.DNS_NAME, "_fqdn", "site.test", raising=False)
    Server.arrived, Server.is_responsive = [], threading.Event()
    Server.is_responsive.set()
    before, own = vars(delivery).copy(), declared[delivery.deliver.module_path]

    def set_up(path=f"{__name__}.Server", port=None, *, starts=True, **options):
        server = {"host": "127.0.0.1", "port": port} if port else {}
        if request.param == "mailers":
            default = {"BACKEND": QUEUED, "OPTIONS": {"using": "real", **options}}
            configure(MAILERS={"default": default, "real": {"BACKEND": path, "OPTIONS": server}})
        else:
            config = {**settings.FENCEPOST, "EMAIL_BACKEND": path, "EMAIL_OPTIONS": options}
            server = {f"EMAIL_{name.upper()}": value for name, value in server.items()}
            configure(EMAIL_BACKEND=QUEUED, FENCEPOST=config, **server)
        if starts:
            assert check_mailers() == []
            importlib.reload(delivery)

    yield set_up
    Server.is_responsive.set()
    vars(delivery).update(before)
    declared[delivery.deliver.module_path] = own


def queue(name="default"):
    return framework.task_backends["default"].queue(name)


def use_queues(configure, *names):
    configure(TASKS={"default": {**settings.TASKS["default"], "QUEUES": names}})


def send(subject="Hello", to=("ann@example.test",), **options):
    mail.send_mail(subject, "", None, to, **options)


def send_newsletter(count):
    mail.send_mass_mail([("News", "", None, ["ann@example.test"])] * count)


@pytest.mark.parametrize(("options", "place"), [({}, 1), ({"priority": 0}, 6)])
def test_single_mail_overtakes_a_newsletter_unless_a_priority_is_set(site, work, options, place):
    site(concurrency=1, **options)
    send_newsletter(6)
    send("Reset")
    work()
    assert (Server.arrived.index("Reset"), len(Server.arrived)) == (place, 7)


def test_loop_of_single_mails_can_have_a_lower_priority(site, configure, work):
    site(concurrency=1)
    if hasattr(settings, "MAILERS") and HAS_MAILERS:
        bulk = {"BACKEND": QUEUED, "OPTIONS": {"using": "real", "priority": -10}}
        configure(MAILERS={**settings.MAILERS, "bulk": bulk})
        options = {"using": "bulk"}
    else:
        options = {"connection": mail.get_connection(priority=-10)}
    send("News", **options), send("News", **options), send("Reset")
    work()
    assert Server.arrived == ["Reset", "News", "News"]


@pytest.mark.parametrize(
    ("options", "running"), [({}, 3), ({"concurrency": 5}, 5), ({"concurrency": None}, 10)]
)
def test_stalled_server_leaves_slots_for_other_tasks(site, options, running):
    site(**options)
    Server.is_responsive.clear()
    for _ in range(12):
        send()
    with queue().worker():
        try:
            until_sync(lambda: len(Server.arrived) >= running, "the mails have started")
            result = tasks.echo.enqueue()
            if running < 10:  # Without a limit, the mails occupy the whole worker.
                until_sync(lambda: result.refresh() or result.is_finished, "the task has run")
            assert len(Server.arrived) == running
        finally:
            Server.is_responsive.set()
        until_sync(lambda: len(Server.arrived) == 12, "all mails have arrived")


def test_rate_limit_delays_the_rest(site, work):
    site(rate_limit=RateLimit(2, per=3600))
    send_newsletter(5)
    work()
    assert (len(Server.arrived), queue().count().limited) == (2, 3)


@pytest.mark.parametrize(("options", "dead"), [({}, 0), ({"retries": 0}, 1)])
def test_retries_can_be_set(site, work, options, dead):
    site(**options)
    send("fails")
    work()
    assert queue().count().dead == dead


def test_remaining_recipients_keep_the_queue_and_the_priority(site, configure, work):
    enqueued = []

    def receiver(task_result, **_):
        enqueued.append((task_result.task.queue_name, task_result.task.priority))

    use_queues(configure, "batch", "email", "fast")
    with SmtpServer() as smtp:
        smtp.replies = {"bob@example.test": "451 later", "gone@example.test": "550 unknown"}
        path = "django.core.mail.backends.smtp.EmailBackend"
        site(path, smtp.port, queue_name="email", priority=50)
        framework.signals.task_enqueued.connect(receiver)
        try:
            send(to=["ann@example.test", *smtp.replies])
            work("--queue", "email")
        finally:
            framework.signals.task_enqueued.disconnect(receiver)
    assert (smtp.recipients, enqueued) == (["ann@example.test"], [("email", 50)] * 3)


def test_queue_can_belong_to_a_second_task_backend(site, configure, work):
    second = {**settings.TASKS["default"], "QUEUES": ["email"]}
    configure(TASKS={**settings.TASKS, "second": second})
    site(queue_name="email")
    send()
    work("--backend", "second")
    assert Server.arrived == ["Hello"]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({}, 'needs a "queue_name"'),
        ({"queue_name": "emial"}, "(batch, email), got 'emial'"),
        ({"queue_name": "email", "priority": 101}, "from -100 to 100, got 101"),
        ({"queue_name": "email", "priority": "low"}, "got 'low'"),
        ({"queue_name": "email", "concurrency": 0}, "concurrency"),
        ({"queue_name": "email", "rate_limit": "10/s"}, "rate_limit"),
        ({"queue_name": "email", "retries": -1}, "retries"),
        ({"queue_name": "email", "retrys": 1}, "'retrys'"),
    ],
)
def test_invalid_option_fails_the_check(site, configure, options, message):
    use_queues(configure, "batch", "email")
    site(starts=False, **options)
    [error] = check_mailers()
    assert error.is_serious()
    assert message in error.msg


@needs_mailers
@pytest.mark.parametrize("site", ["mailers"], indirect=True)
def test_mailers_must_agree_on_a_limit(site, configure):
    site(concurrency=5)
    for value, errors in (5, 0), (2, 1):
        bulk = {"BACKEND": QUEUED, "OPTIONS": {"using": "real", "concurrency": value}}
        configure(MAILERS={**settings.MAILERS, "bulk": bulk})
        assert len(found := check_mailers()) == errors
    assert "5 in MAILERS['default'] and 2 in MAILERS['bulk']" in found[0].msg


def test_check_warns_without_tasks_only_if_mail_is_queued(site, configure):
    configure(TASKS={})
    assert check_mailers() == []
    site(starts=False)
    [warning] = check_mailers()
    assert (warning.id, warning.is_serious()) == ("fencepost.W004", False)


STARTING_WORKER = """
import json, sys, django
from django.conf import settings
from fencepost.jobs import RateLimit

config, limit = json.loads(sys.argv[1])
if limit:
    config["FENCEPOST"]["EMAIL_OPTIONS"] = {"rate_limit": RateLimit(limit, per=3600)}
settings.configure(**config)
django.setup()
from django.core import mail
from django.core.management import call_command

mail.DNS_NAME._fqdn, mail.outbox = "site.test", []
if limit:
    call_command("fencepost_worker", "--burst", verbosity=0)
else:
    mail.send_mass_mail([("News", "", None, ["ann@example.test"])] * 20)
print(len(mail.outbox))
"""


def test_starting_worker_applies_a_new_limit_to_waiting_mails():
    memory = "django.core.mail.backends.locmem.EmailBackend"
    config = {
        "SECRET_KEY": "key",
        "INSTALLED_APPS": [app for app in settings.INSTALLED_APPS if "forum" not in app],
        "TASKS": settings.TASKS,
        "EMAIL_BACKEND": QUEUED,
        "FENCEPOST": {**settings.FENCEPOST, "EMAIL_BACKEND": memory},
    }
    command = [sys.executable, "-c", STARTING_WORKER]
    sent = [preloaded.DJANGO.check_output([*command, json.dumps([config, n])]) for n in (0, 2)]
    assert [int(each) for each in sent] == [0, 2]
