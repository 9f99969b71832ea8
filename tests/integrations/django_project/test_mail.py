"""``QueuedBackend`` with an SMTP server and a provider's API on loopback."""

import base64
import contextlib
import copy
import dataclasses
import http.server
import io
import json
import logging
import os
import smtplib
import socket
import threading
from unittest import mock

import django
import pytest
from anymail.message import AnymailMessage
from anymail.signals import post_send
from django.conf import settings
from django.core import mail
from django.core.exceptions import ImproperlyConfigured
from django.core.mail.backends.base import BaseEmailBackend
from django.core.mail.backends.smtp import EmailBackend
from django.core.management import call_command
from django.db import connections, transaction
from django.utils import timezone, translation
from django.views.debug import ExceptionReporter

from fencepost import Unavailable
from fencepost.dashboard.blocking import BlockingMonitor, Visit
from fencepost.dashboard.site import Site
from fencepost.integrations.django import get_client
from fencepost.integrations.django.mail import (
    QueuedBackend,
    backend,
    checks,
    delivery_report,
    redaction,
    sealing,
)
from fencepost.integrations.django.tasks import FencepostBackend, framework
from fencepost.integrations.django.tasks.options import declared
from integrations.django_project.forum import tasks
from support.servers.smtp import SmtpServer
from support.servers.valkey import ServerProcess

QUEUED = "fencepost.integrations.django.mail.QueuedBackend"
SMTP = "django.core.mail.backends.smtp.EmailBackend"
HAS_MAILERS = django.VERSION >= (6, 1)
LINK = "https://site.test/reset/MQ/" + "s3cr3t"  # A traceback quotes this file's lines.
ANN, BOB = "ann@example.test", "bob@example.test"
GONE = "gone@example.test"
needs_mailers = pytest.mark.skipif(not HAS_MAILERS, reason="MAILERS needs Django 6.1")
pytestmark = pytest.mark.filterwarnings("ignore::PendingDeprecationWarning")


@pytest.fixture(autouse=True)
def no_early_retry_or_name_lookup(configure, monkeypatch):
    from fencepost.integrations.django.mail.delivery import deliver

    own = declared[deliver.module_path]
    monkeypatch.setitem(own, "backoff", dataclasses.replace(own["backoff"], base=600))
    monkeypatch.setattr(mail.DNS_NAME, "_fqdn", "site.test", raising=False)


@pytest.fixture
def smtp(configure, request):
    with SmtpServer() as server:
        if HAS_MAILERS and getattr(request, "param", True):
            use_mailer(configure, SMTP, host="127.0.0.1", port=server.port)
        else:
            configure(EMAIL_BACKEND=QUEUED, EMAIL_HOST="127.0.0.1", EMAIL_PORT=server.port)
        yield server


def use_mailer(configure, path, **options):
    default = {"BACKEND": QUEUED, "OPTIONS": {"using": "real"}}
    configure(MAILERS={"default": default, "real": {"BACKEND": path, "OPTIONS": options}})


@pytest.fixture(params=[None, "default"], ids=["direct", "outbox"])
def sql(request, configure, connect_database, tmp_path):
    configure(FENCEPOST={**settings.FENCEPOST, "OUTBOX": request.param})
    connect_database(f"sqlite:///{tmp_path}/site.db")
    call_command("migrate", verbosity=0)


def write(alias="default"):
    with connections[alias].cursor() as cursor:
        cursor.execute("CREATE TABLE IF NOT EXISTS notes (id int)")


def queue():
    return framework.task_backends["default"].queue()


def counts():
    count = queue().count()
    return count.ready + count.due, count.dead


def send(*to, subject="Hello", **options):
    return mail.send_mail(subject, LINK, "site@example.test", to or [ANN], **options)


class Localized(mail.EmailMessage):
    def message(self, **options):
        self.body = f"{translation.gettext('Friday')} {timezone.get_current_timezone_name()}"
        return super().message(**options)


@pytest.mark.parametrize("smtp", [True, False], ids=["mailers", "settings"], indirect=True)
def test_mail_leaves_at_the_commit_in_the_requests_language(smtp, sql, work):
    with transaction.atomic():
        write()
        with translation.override("fr"), timezone.override("Asia/Tokyo"):
            message = Localized(translation.gettext_lazy("Monday"), to=[ANN])
            assert message.send() == 1
        message.to[0] = BOB
        with transaction.atomic():
            message.send()
            transaction.set_rollback(True)
        assert counts() == (0, 0)
    with transaction.atomic():
        send(BOB)
        write()
        transaction.set_rollback(True)
    assert smtp.mails == []
    work()
    [(recipient, received)] = smtp.mails
    assert (recipient, received["Subject"]) == (ANN, "lundi")
    assert received.get_content().strip() == "vendredi Asia/Tokyo"


@pytest.mark.parametrize(
    ("step", "reply", "is_dead"),
    [
        (ANN, "451 later", False),
        (ANN, "550 unknown", True),
        (ANN, "530 sign in first", False),
        ("MAIL", "452 full", False),
        ("MAIL", "530 sign in first", False),
        ("MAIL", "553 not your address", True),
        ("DATA", "451 later", False),
        ("DATA", "554 spam", True),
    ],
)
def test_only_a_temporary_refusal_is_retried(smtp, work, step, reply, is_dead):
    smtp.replies[step] = reply
    send()
    work()
    assert counts() == (not is_dead, is_dead)
    smtp.replies.clear()
    queue().retry_now()
    work()
    assert smtp.recipients == [ANN] * (not is_dead)
    assert len({each["Message-ID"] for each in smtp.seen}) <= 1


@pytest.mark.parametrize("accepted", [[], [ANN]])
def test_each_recipient_has_its_own_outcome(smtp, work, accepted):
    smtp.replies = {BOB: "451 later", GONE: "550 unknown", "QUIT": "500 broken"}
    send(*accepted, BOB, GONE)
    work()
    dead = jobs("dead", "default")
    assert (counts(), GONE in dead, BOB in dead) == ((1, 1), True, False)
    smtp.replies.clear()
    queue().retry_now()
    work()
    assert (smtp.recipients, counts()) == ([*accepted, BOB], (0, 1))
    assert len({(each["Message-ID"], each["To"]) for each in smtp.seen}) == 1


def personal_copies(messages):
    for message in messages:
        for address in message.to:
            personal = copy.copy(message)
            personal.to, personal.body = [address], f"Unsubscribe {address}"
            yield personal


class Splitting(EmailBackend):
    def send_messages(self, messages):
        return super().send_messages([*personal_copies(messages)])


class Wrapping(BaseEmailBackend):
    def __init__(self, **options):
        self.inner = Splitting(**options)

    def send_messages(self, messages):
        return self.inner.send_messages(messages)


class FailingAfterwards(EmailBackend):
    def send_messages(self, messages):
        super().send_messages(messages)
        raise LookupError


def deliver_through(configure, smtp, kind, **options):
    path = f"{kind.__module__}.{kind.__name__}"
    if HAS_MAILERS:
        use_mailer(configure, path, host="127.0.0.1", port=smtp.port, **options)
    else:
        own = {**settings.FENCEPOST, "EMAIL_BACKEND": path}
        configure(FENCEPOST=own, EMAIL_TIMEOUT=options.get("timeout"))


@pytest.mark.parametrize("kind", [Splitting, Wrapping])
def test_backend_can_edit_copies_of_a_mail(smtp, configure, work, kind):
    deliver_through(configure, smtp, kind)
    smtp.replies["DATA"] = "451 later"
    send(ANN, BOB)
    work()
    smtp.replies.clear()
    queue().retry_now()
    work()
    assert [(to, each["To"], each.get_content().strip()) for to, each in smtp.mails] == [
        (to, to, f"Unsubscribe {to}") for to in (ANN, BOB)
    ]
    assert smtp.seen[0]["Message-ID"] == smtp.seen[1]["Message-ID"]


@pytest.mark.parametrize("kind", [Splitting, FailingAfterwards])
def test_error_after_a_delivery_repeats_no_mail_and_loses_none(smtp, configure, work, kind):
    deliver_through(configure, smtp, kind)
    smtp.replies = {BOB: "451 later", GONE: "550 unknown"}
    send(ANN, GONE, BOB, "last@example.test")
    work()
    del smtp.replies[BOB]
    for _ in range(2):
        queue().retry_now()
        work()
    assert sorted(smtp.recipients) == [ANN, BOB, "last@example.test"]
    assert GONE in jobs("dead", "default")


class Delegating(Wrapping):
    def __init__(self, **options):
        self.inner = EmailBackend(**options)


class Reconnecting(EmailBackend):
    def send_messages(self, messages):
        self.close()
        return super().send_messages(messages)


@pytest.mark.parametrize("kind", [Delegating, Reconnecting])
def test_mail_stays_one_job_if_its_backend_has_its_own_connection(smtp, configure, work, kind):
    deliver_through(configure, smtp, kind)
    smtp.replies = {BOB: "451 later", GONE: "550 unknown"}
    send(BOB, GONE)
    with mock.patch.object(
        FencepostBackend, "enqueue"
    ) as enqueue:  # Each new job would split again.
        work()
    assert (enqueue.call_count, counts()) == (0, (1, 0))
    del smtp.replies[BOB]
    queue().retry_now()
    work()
    assert (smtp.recipients, counts()) == ([BOB], (0, 0))


class Timed(EmailBackend):
    def open(self):
        if opened := super().open():
            self.timeouts.append(self.connection.sock.gettimeout())
        return opened

    def close(self):
        if self.connection:
            self.timeouts.append(self.connection.sock.gettimeout())
        super().close()


@pytest.mark.parametrize(("timeout", "in_worker"), [(None, [30, 600]), (77, [77, 77])])
def test_worker_has_timeouts_even_if_the_mailer_has_none(smtp, configure, work, timeout, in_worker):
    deliver_through(configure, smtp, Timed, timeout=timeout)
    Timed.timeouts = []
    mail.EmailMessage(to=[ANN], attachments=[("big.pdf", os.urandom(2**20))]).send()
    send()
    work()
    assert Timed.timeouts == [timeout, timeout, *in_worker]


@pytest.mark.parametrize("kind", [EmailBackend, Reconnecting])
@pytest.mark.parametrize("is_control", [False, True], ids=["waits", "control"])
def test_slow_confirmation_outlasts_the_mailers_timeout(
    smtp, configure, work, monkeypatch, kind, is_control
):
    timeouts, getreply = {}, smtplib.SMTP.getreply

    def record(connection):
        timeout = connection.sock.gettimeout()
        reply = getreply(connection)
        timeouts[reply[1].decode()] = timeout
        return reply

    monkeypatch.setattr(smtplib.SMTP, "getreply", record)
    if is_control:
        monkeypatch.setattr("fencepost.integrations.django.mail.delivery._REPLY_TIMEOUT", 0)
    deliver_through(configure, smtp, kind, timeout=77)
    smtp.replies = {ANN: "250 known", "DATA": "250 stored", "QUIT": "221 bye"}
    send()
    work()
    assert timeouts["stored"] == (77 if is_control else 600)
    assert [timeouts[reply] for reply in ("known", "continue", "bye")] == [77] * 3


def test_sites_backoff_does_not_shorten_the_retries(smtp, configure, work):
    configure(TASKS={"default": {**settings.TASKS["default"], "OPTIONS": {"backoff": 0}}})
    smtp.replies["DATA"] = "451 later"
    send()
    work()
    assert (len(smtp.seen), counts()) == (1, (1, 0))


@needs_mailers
def test_mailers_fail_silently_applies_only_to_the_caller(smtp, configure, work):
    deliver_through(configure, smtp, EmailBackend, fail_silently=True)
    configure(ADMINS=[ANN])
    smtp.replies[ANN] = "451 later"
    mail.mail_admins("Error", "Traceback")
    send()
    work()
    assert counts() == (1, 0)


def test_invalid_address_is_dead_with_a_hint(smtp, work):
    mail.EmailMessage(to=[ANN], bcc=[f"{ANN}, {BOB}"]).send()
    work()
    assert "an address or an option" in jobs("dead", "default", "--json")


def test_each_send_has_its_own_message_id_unless_it_names_one(smtp, work):
    message = mail.EmailMessage(to=[ANN])
    message.send(), message.send()
    mail.EmailMessage(to=[BOB], headers={"message-id": "<own@site.test>"}).send()
    work()
    ids = {each["Message-ID"] for each in smtp.seen}
    assert len(ids) == 3
    assert "<own@site.test>" in ids


def test_invalid_header_raises_in_the_caller(smtp, sql):
    with transaction.atomic(), pytest.raises(ValueError):
        send(subject="Hello\nBcc: other@example.test")


def test_error_report_needs_neither_a_commit_nor_a_worker(smtp, sql, configure):
    configure(ADMINS=[ANN if django.VERSION >= (6, 0) else ("Ann", ANN)])
    with transaction.atomic():
        mail.mail_admins("Error", "Traceback")
        mail.send_mail("Not a report", "", settings.SERVER_EMAIL, [ANN])
        transaction.set_rollback(True)
    assert [each["Subject"] for each in smtp.seen] == ["[Django] Error"]


@pytest.mark.parametrize("cause", ["size", "pickle", "script", "options", "tasks", "queues"])
def test_caller_sends_at_once_what_cannot_be_enqueued(smtp, sql, configure, cause):
    message = mail.EmailMessage(to=[ANN])
    if cause == "size":
        message.attach("report.pdf", os.urandom(800_000), "application/pdf")
    elif cause == "pickle":
        message.request = threading.Lock()
    elif cause == "script":
        message = type("Own", (mail.EmailMessage,), {"__module__": "__main__"})(to=[ANN])
    elif cause == "tasks":
        configure(TASKS={})
    elif cause == "queues":
        configure(TASKS={"default": {**settings.TASKS["default"], "QUEUES": ["batch", "fast"]}})
    connection = mail.get_connection(**{"timeout": 9} if cause == "options" else {})
    with transaction.atomic():
        write()
        assert connection.send_messages([message]) == 1
        assert smtp.recipients == [ANN]
        smtp.replies["DATA"] = "451 later"
        with pytest.raises(smtplib.SMTPDataError):
            connection.send_messages([message])
    assert len(smtp.seen) == 2


def test_large_mail_is_logged_once_and_queued_after_the_advice(smtp, configure, work, caplog):
    backend._warn_about_size.cache_clear()
    message = mail.EmailMessage(to=[ANN], attachments=[("scan.pdf", os.urandom(800_000))])
    message.send(), message.send()
    [logged] = caplog.messages
    assert "\"max_body\" in the OPTIONS of TASKS['default'] to 1.5 times" in logged
    configure(TASKS={"default": {**settings.TASKS["default"], "OPTIONS": {"max_body": 1_200_000}}})
    message.send()
    assert (len(smtp.mails), counts()) == (2, (1, 0))
    work()
    assert len(smtp.mails) == 3


@pytest.mark.parametrize("in_savepoint", [False, True], ids=["transaction", "savepoint"])
@pytest.mark.parametrize("writes", [None, "before", "after"])
def test_rollback_drops_a_mail_only_after_a_write(smtp, sql, work, in_savepoint, writes):
    with transaction.atomic() if in_savepoint else contextlib.nullcontext():
        with transaction.atomic():
            if writes == "before":
                write()
            connections["default"].cursor().execute("SELECT 1")
            send(ANN), send(BOB)
            tasks.echo.enqueue()  # Its row in the outbox is no write of the site's.
            if writes == "after":
                write()
            transaction.set_rollback(True)
        assert counts() == (0, 0) or not in_savepoint
    assert counts() == (0 if writes else 2, 0)
    work()
    assert sorted(smtp.recipients) == ([] if writes else [ANN, BOB])


def test_committed_mail_without_a_write_leaves_once(smtp, sql, work):
    with transaction.atomic():
        send()
    work()
    assert smtp.recipients == [ANN]


def test_mail_leaves_a_transaction_that_is_already_marked_for_a_rollback(smtp, sql, work):
    with transaction.atomic():
        transaction.set_rollback(True)
        send()
    work()
    assert smtp.recipients == [ANN]


@pytest.fixture
def other_database(sql, tmp_path):
    connections.settings["other"] = {**connections.settings["default"], "NAME": tmp_path / "other"}
    yield
    connections["other"].close()
    del connections["other"], connections.settings["other"]


@pytest.mark.parametrize("outer", ["default", "other"])
@pytest.mark.parametrize("writes", [False, True])
def test_write_on_any_database_counts(smtp, other_database, work, outer, writes):
    inner = "other" if outer == "default" else "default"
    with transaction.atomic(outer), transaction.atomic(inner):
        send()
        if writes:
            write("other")
        transaction.set_rollback(True, "default")
    work()
    assert smtp.recipients == ([] if writes else [ANN])


def test_failure_after_a_rollback_does_not_replace_the_views_error(smtp, sql, monkeypatch, caplog):
    smtp.replies["DATA"] = "451 later"

    @transaction.atomic
    def view():
        send()
        monkeypatch.setattr(FencepostBackend, "enqueue", mock.Mock(side_effect=Unavailable("down")))
        raise PermissionError

    with pytest.raises(PermissionError):
        view()
    assert len(smtp.seen) == 1
    assert "SMTPDataError" in caplog.text


def test_mail_arrives_if_redis_fails_before_the_commit(smtp, sql, configure, work):
    with ServerProcess() as server:
        configure(FENCEPOST={**settings.FENCEPOST, "LOCATION": server.url})
        with transaction.atomic():
            send(ANN)
            server.kill()
        send(BOB)
        if settings.FENCEPOST["OUTBOX"]:
            assert smtp.mails == []
            server.restart()
            work()
    assert sorted(smtp.recipients) == [ANN, BOB]


def test_queue_need_not_be_the_default(smtp, configure, work):
    configure(TASKS={"default": {**settings.TASKS["default"], "QUEUES": ["mail"]}})
    send()
    assert smtp.mails == []
    work()
    assert smtp.recipients == [ANN]


def test_signature_is_verified_before_decoding_and_fallbacks_count(smtp, configure, work):
    send()
    configure(SECRET_KEY="second")
    with mock.patch.object(sealing, "zlib") as decoder:
        work()
    assert (decoder.mock_calls, smtp.mails, counts()) == ([], [], (1, 0))
    configure(SECRET_KEY_FALLBACKS=["first"])
    queue().retry_now()
    work()
    assert smtp.recipients == [ANN]


def test_sealed_value_is_unreadable_and_cannot_be_changed():
    with mock.patch.object(sealing.zlib, "compress", bytes):
        assert LINK.encode() in sealing._fernet().decrypt(sealing.seal(LINK))  # Control.
        assert LINK.encode() not in base64.urlsafe_b64decode(sealing.seal(LINK))
    changed = bytearray(base64.urlsafe_b64decode(sealing.seal(LINK)))
    changed[30] ^= 1
    with pytest.raises(sealing.BadSignature):
        sealing.unseal(base64.urlsafe_b64encode(changed).decode())


def jobs(*args):
    call_command("fencepost_jobs", *args, stdout=(output := io.StringIO()), stderr=output)
    return output.getvalue()


@pytest.mark.parametrize("code", ["451 4.7.1", "554 5.7.1"])
def test_operators_see_recipients_and_no_content(smtp, work, caplog, monkeypatch, code):
    sealed, seal = [], sealing.seal
    monkeypatch.setattr(sealing, "seal", lambda value: sealed.append(seal(value)) or sealed[-1])
    smtp.replies["DATA"] = f"{code} {LINK} is listed"
    caplog.set_level(logging.DEBUG)

    send(subject=LINK)
    [job] = json.loads(jobs("list", "default", "--json"))
    assert job["id"] in jobs("list", "default", "--match", ANN)
    for text in (LINK, sealed[0][:20]):
        assert job["id"] not in jobs("list", "default", f"--match={text}")
    work()
    calls = [("list", "default"), ("dead", "default"), ("stats", "default")]
    calls.append(("show", "default", job["id"]))
    shown = [jobs(*call, *flag) for call in calls for flag in ([], ["--json"])]
    site = Site("ann", "", "", zone=None, log=None, outbox=None, tasks=(), cache_aliases=())
    visit = Visit(BlockingMonitor(get_client()), True, site)
    for path, query in [("/job", f"id={job['id']}"), ("/queue", "state=unfinished")]:
        scope = {"method": "GET", "root_path": "", "path": path, "headers": []}
        page = visit.respond({**scope, "query_string": f"name=default&{query}".encode()}, b"")
        shown.append(page.body.decode())
        assert ANN in shown[-1]
        assert f"{code} ... is listed" in shown[-1]
    for record in caplog.records:  # An error report in HTML shows the variables of each frame.
        if record.exc_info:
            frames = ExceptionReporter(None, *record.exc_info).get_traceback_frames()
            assert not any(LINK in repr(frame["vars"]) for frame in frames)
    for text in (*shown, caplog.text):
        assert LINK not in text
        assert sealed[0][:20] not in text


@pytest.fixture
def provider(configure):
    """Anymail's backend for Postmark, with an API on loopback that quotes each request."""

    class Api(http.server.BaseHTTPRequestHandler):
        def do_POST(self):
            api.requests.append(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))
            reply = {"ErrorCode": 0, "Message": "OK", "MessageID": "1", "To": ANN, "Echo": LINK}
            reply |= api.reply
            self.send_response(api.status)
            self.end_headers()
            self.wfile.write(json.dumps(reply).encode())

        def log_message(self, *args):
            pass

    with http.server.HTTPServer(("127.0.0.1", 0), Api) as api, contextlib.ExitStack() as stack:
        api.requests, path = [], "anymail.backends.postmark.EmailBackend"
        api.reply = {}
        url = f"http://127.0.0.1:{api.server_port}/"
        stack.enter_context(mock.patch.dict(os.environ, no_proxy="127.0.0.1"))
        configure(ANYMAIL={"POSTMARK_SERVER_TOKEN": "test", "POSTMARK_API_URL": url})
        if HAS_MAILERS:
            use_mailer(configure, path)
        else:
            configure(EMAIL_BACKEND=QUEUED, FENCEPOST={**settings.FENCEPOST, "EMAIL_BACKEND": path})
        threading.Thread(target=api.serve_forever, args=[0.01]).start()
        stack.callback(api.shutdown)
        yield api


@pytest.mark.parametrize(
    ("status", "left"),
    [(200, (0, 0)), (400, (0, 1)), *((status, (1, 0)) for status in (402, 420, 429, 503))],
)
def test_provider_gets_the_mails_attributes(provider, work, caplog, status, left):
    provider.status = status
    message = AnymailMessage("Hello", LINK, to=[ANN], tags=["welcome"])
    with translation.override("fr"):
        message.metadata = {"day": translation.gettext_lazy("Monday")}
        message.send()
    assert provider.requests == []
    work()
    [request] = provider.requests
    assert (request["Tag"], request["Metadata"]) == ("welcome", {"day": "lundi"})
    assert "Headers" not in request
    assert counts() == left
    assert LINK not in caplog.text + jobs("dead", "default", "--json")


def test_error_after_the_provider_has_accepted_a_mail_is_only_logged(provider, work, caplog):
    def receiver(**_):
        raise LookupError(LINK)

    provider.status = 200
    post_send.connect(receiver)
    try:
        send()
        work()
    finally:
        post_send.disconnect(receiver)
    assert (len(provider.requests), counts()) == (1, (0, 0))
    [logged] = [each.getMessage() for each in caplog.records if each.name == "fencepost.django"]
    assert "its backend raised LookupError" in logged
    assert LINK not in logged


def test_recipient_that_the_provider_refuses_is_dead(provider, work):
    provider.status = 422
    text = f"Found inactive addresses: {ANN}. Inactive recipients have bounced."
    provider.reply = {"ErrorCode": 406, "Message": text}
    send()
    work()
    [dead] = queue().dead.list()
    assert "AnymailRecipientsRefused: HTTP status 422" in dead.why
    assert text in dead.why


def test_provider_that_cannot_be_reached_is_named(provider, work):
    provider.socket.shutdown(socket.SHUT_RDWR)
    provider.shutdown()
    send()
    work()
    assert "Connection refused" in jobs("list", "default", "--json")


class Leaking(BaseEmailBackend):
    def send_messages(self, messages):
        cause = ConnectionRefusedError(111, "Connection refused") if self.has_cause else None
        raise ValueError(f"invalid payload: {messages[0].body}") from cause


@needs_mailers
@pytest.mark.parametrize("has_cause", [False, True])
def test_other_exception_shows_no_text_of_its_own(configure, work, has_cause):
    Leaking.has_cause = has_cause
    use_mailer(configure, f"{__name__}.Leaking")
    send()
    work()
    [dead] = queue().dead.list()
    assert "invalid payload" not in dead.why + dead.traceback
    assert ("Connection refused" in dead.why) == has_cause


@pytest.mark.parametrize(
    ("reply", "shown"),
    [
        ("5.7.1 Rejected: the sender is not verified", None),
        ("Address shop2024@example.test failed SPF and DKIM in us-east-1", None),
        ('{"ErrorCode":406,"Message":"Inactive recipient"}', None),
        ("Spam: IHR  BEFUND FÜR\nMai", "Spam: ..."),
        ('{"Subject":"Ihr Befund f\\u00fcr Mai"}', '{"Subject":"..."}'),
        ("Subject Ihr Befund für… is too long", "Subject ... ... ... is too long"),
        ("=?utf-8?q?Ihr_Befund?= is invalid", "... is invalid"),
        ("(https://site.test/a-b) and www.site.test are listed", "... and ... are listed"),
        ("found 482913, 482 913, a1b2 and XKQPLM", "found ... ... ... ... and ..."),
        (json.dumps(json.dumps("Ваш тест готов")), '""... ... ...""'),
        ("拒绝: 检查结果为阳性", "拒绝: ..."),
        ("in notes: take two pills", "in notes: ... ... ..."),
        ("found correcthorse", "found ..."),
        ("near: the test was positive", "near: ... ... ... ..."),
        ("a\x1b[2J\r\nb", "... b"),
        ("bell\x07", "bell\\x07"),
        (b"caf\xe9 is closed", "caf\ufffd is closed"),
    ],
)
def test_reply_is_shown_without_the_mails_private_parts(reply, shown):
    body = "Enter 482 913 or XKQPLM, and correcthorse. Your address is verified."
    message = mail.EmailMultiAlternatives("Ihr Befund für Mai", body)
    message.attach_alternative('<p style="top: 5.7em">The test was positive.</p>', "text/html")
    message.attach("notes.txt", "Please take two pills. Ваш тест готов. 您的检查结果为阳性。")
    assert redaction.redact(reply, message) == (shown or reply)


@pytest.mark.parametrize("kind", [EmailBackend, FailingAfterwards])
def test_reports_name_each_recipient_once(smtp, configure, work, kind):
    reports = []

    def receiver(task_result, **_):
        if report := delivery_report(task_result):
            log_id = report.message.extra_headers["X-Log-Id"]
            reports.extend((log_id, each, report.is_delivered) for each in report.recipients)

    deliver_through(configure, smtp, kind)
    smtp.replies = {BOB: "451 later", GONE: "550 unknown"}
    framework.signals.task_finished.connect(receiver)
    try:
        mail.EmailMessage(to=[f"Ann <{ANN}>", BOB, GONE], headers={"X-Log-Id": "7"}).send()
        tasks.echo.enqueue()
        work()
        assert sorted(reports) == [("7", ANN, True), ("7", GONE, False)]
        smtp.replies.clear()
        queue().retry_now()
        work()
    finally:
        framework.signals.task_finished.disconnect(receiver)
    assert sorted(reports) == [("7", ANN, True), ("7", BOB, True), ("7", GONE, False)]


def test_report_names_the_messages_own_addresses_after_a_closed_connection(smtp, work):
    reports, books = {}, "ann@bücher.test"

    def receiver(task_result, **_):
        report = delivery_report(task_result)
        reports.update(dict.fromkeys(report.recipients, report.is_delivered))

    smtp.replies = {GONE: "550 unknown", BOB: "421 closing"}
    framework.signals.task_finished.connect(receiver)
    try:
        send(books, GONE, BOB)
        work()
        smtp.replies.clear()
        queue().retry_now()
        work()
    finally:
        framework.signals.task_finished.disconnect(receiver)
    assert reports == {books: True, GONE: False, BOB: True}


@needs_mailers
def test_mail_survives_the_move_to_mailers(configure, work):
    dummy = "django.core.mail.backends.dummy.EmailBackend"
    configure(FENCEPOST={**settings.FENCEPOST, "EMAIL_BACKEND": dummy})
    QueuedBackend().send_messages([mail.EmailMessage(to=[ANN])])
    with SmtpServer() as smtp:
        use_mailer(configure, SMTP, host="127.0.0.1", port=smtp.port)
        work()
    assert smtp.recipients == [ANN]


@needs_mailers
@pytest.mark.parametrize(
    "options", [{}, {"using": "default"}, {"using": "typo"}, {"using": "real", "host": "x"}]
)
def test_invalid_mailer_fails_the_system_check(configure, options):
    use_mailer(configure, SMTP, host="127.0.0.1")
    assert checks.check_mailers() == []
    configure(MAILERS={**settings.MAILERS, "default": {"BACKEND": QUEUED, "OPTIONS": options}})
    assert "default" in checks.check_mailers()[0].msg


def test_backend_cannot_deliver_through_itself(configure):
    configure(FENCEPOST={**settings.FENCEPOST, "EMAIL_BACKEND": QUEUED})
    with pytest.raises(ImproperlyConfigured, match="the backend that delivers"):
        QueuedBackend()
