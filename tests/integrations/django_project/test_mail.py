"""``QueuedBackend`` with an SMTP server and a provider's API on loopback."""

import base64
import contextlib
import http.server
import io
import json
import logging
import os
import threading
from unittest import mock

import django
import pytest
from anymail.message import AnymailMessage
from django.conf import settings
from django.core import mail
from django.core.exceptions import ImproperlyConfigured
from django.core.management import call_command
from django.db import transaction
from django.utils import timezone, translation
from django.views.debug import ExceptionReporter

from fencepost.dashboard.blocking import BlockingMonitor, Visit
from fencepost.integrations.django import get_client
from fencepost.integrations.django.mail import QueuedBackend, backend, sealing
from fencepost.integrations.django.tasks import framework
from support.servers.smtp import SmtpServer
from support.servers.valkey import ServerProcess

QUEUED = "fencepost.integrations.django.mail.QueuedBackend"
SMTP = "django.core.mail.backends.smtp.EmailBackend"
HAS_MAILERS = django.VERSION >= (6, 1)
LINK = "https://site.test/reset/MQ/" + "s3cr3t"  # A traceback quotes this file's lines.
ANN, BOB = "ann@example.test", "bob@example.test"
needs_mailers = pytest.mark.skipif(not HAS_MAILERS, reason="MAILERS needs Django 6.1")
pytestmark = pytest.mark.filterwarnings("ignore::PendingDeprecationWarning")


@pytest.fixture(autouse=True)
def no_early_retry_or_name_lookup(configure, monkeypatch):
    configure(TASKS={"default": {**settings.TASKS["default"], "OPTIONS": {"backoff": 600}}})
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


def test_each_recipient_has_its_own_outcome(smtp, work):
    smtp.replies = {BOB: "451 later", "gone@example.test": "550 unknown", "QUIT": "500 broken"}
    send(ANN, BOB, "gone@example.test")
    work()
    del smtp.replies[BOB]
    queue().retry_now()
    work()
    assert (smtp.recipients, counts()) == ([ANN, BOB], (0, 1))
    assert len({(each["Message-ID"], each["To"]) for each in smtp.seen}) == 1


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


@pytest.mark.parametrize("cause", ["size", "pickle", "script", "options", "tasks"])
def test_caller_sends_at_the_commit_what_cannot_be_enqueued(smtp, sql, configure, cause):
    message = mail.EmailMessage(to=[ANN])
    if cause == "size":
        message.attach("report.pdf", os.urandom(2**20), "application/pdf")
    elif cause == "pickle":
        message.request = threading.Lock()
    elif cause == "script":
        message = type("Own", (mail.EmailMessage,), {"__module__": "__main__"})(to=[ANN])
    elif cause == "tasks":
        configure(TASKS={})
    connection = mail.get_connection(**{"timeout": 9} if cause == "options" else {})
    for commits in (False, True):
        with transaction.atomic():
            message.to[:] = [ANN]
            assert connection.send_messages([message]) == 1
            message.to[:] = [BOB]
            assert smtp.mails == []
            transaction.set_rollback(not commits)
    assert smtp.recipients == [ANN]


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
    visit = Visit(BlockingMonitor(get_client()), True, "ann", "", "")
    for path, query in [("/job", f"id={job['id']}"), ("/queue", "state=unfinished")]:
        scope = {"method": "GET", "root_path": "", "path": path, "headers": []}
        page = visit.respond({**scope, "query_string": f"name=default&{query}".encode()}, b"")
        shown.append(page.body.decode())
        assert ANN in shown[-1]
        assert code in shown[-1]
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
            self.send_response(api.status)
            self.end_headers()
            self.wfile.write(json.dumps(reply).encode())

        def log_message(self, *args):
            pass

    with http.server.HTTPServer(("127.0.0.1", 0), Api) as api, contextlib.ExitStack() as stack:
        api.requests, path = [], "anymail.backends.postmark.EmailBackend"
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
    ("status", "left"), [(200, (0, 0)), (429, (1, 0)), (503, (1, 0)), (400, (0, 1))]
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
    assert backend.check_mailers() == []
    configure(MAILERS={**settings.MAILERS, "default": {"BACKEND": QUEUED, "OPTIONS": options}})
    assert "default" in backend.check_mailers()[0].msg


def test_backend_cannot_deliver_through_itself(configure):
    configure(FENCEPOST={**settings.FENCEPOST, "EMAIL_BACKEND": QUEUED})
    with pytest.raises(ImproperlyConfigured, match="the backend that delivers"):
        QueuedBackend()
