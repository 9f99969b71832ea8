"""A site that follows "From Celery": intervals, retries, mail, the worker's output and manage.py."""

import email
import email.policy
import json
import os
import re
import socketserver
import sys
import threading
from datetime import UTC, datetime
from zoneinfo import ZoneInfo

import django
import pytest

from fencepost.jobs.encoding.record import MAIL_TASK
from support import preloaded

FRAMEWORK = "django.tasks" if django.VERSION >= (6, 0) else "django_tasks"
SETTINGS = """
import django
SECRET_KEY = "first"
TIME_ZONE = "Asia/Tokyo"
INSTALLED_APPS = ["blog", "fencepost.integrations.django"] + ["django_tasks"] * (django.VERSION < (6, 0))
TASKS = {"default": {"BACKEND": "fencepost.integrations.django.tasks.FencepostBackend"}}
TASKS["default"]["OPTIONS"] = {"max_body": 16 * 2**20}
EMAIL_BACKEND = "fencepost.integrations.django.mail.QueuedBackend"
EMAIL_HOST = "127.0.0.1"
ROOT_URLCONF = "blog.views"
"""
TASKS = f"""
from datetime import timedelta
from {FRAMEWORK} import task
from fencepost.integrations.django.tasks import every, task_options

@every(timedelta(hours=14))
@task
def refresh(): ...

@task_options(retries=3, backoff=40)
@task
def fetch(url):
    raise ConnectionError
"""
URLS = """
from blog.tasks import task
from fencepost.integrations.django.tasks import cron

urlpatterns = []

@cron("0 3 * * *")  # Only the URLconf imports this schedule.
@task
def clean(): ...
"""
VIEW = """
from email.mime.image import MIMEImage
from django.core.mail import EmailMultiAlternatives, get_connection, send_mail
from fencepost import Refused
from blog.tasks import fetch

mail = EmailMultiAlternatives(
    "Grüße", "Schön\\n.\\nEnde", "Zoë <site@example.com>", ["to@example.com"], cc=["cc@example.com"],
    bcc=["bcc@bücher.example"], reply_to=["reply@example.com"], headers={"X-Tag": "weekly"},
)
mail.attach_alternative("<p>Schön</p>", "text/html")
mail.attach("report.pdf", bytes(range(256)) * 5000, "application/pdf")
logo = MIMEImage(b"GIF89a", "gif")
logo["Content-ID"] = "<logo>"
mail.attach(logo)
assert mail.send() == 1
other = get_connection(host="127.0.0.1")
assert send_mail("Direct", "", None, ["direct@example.com"], connection=other) == 1
try:
    fetch.enqueue(link="misspelt")
except Refused:
    print(fetch.enqueue("https://example.com/secret").id)
"""


class Mailbox(socketserver.StreamRequestHandler):
    """Accepts every SMTP command, and keeps the recipients and the content."""

    def handle(self):
        self.wfile.write(b"220 ready\r\n")
        for line in self.rfile:
            if line.upper().startswith(b"RCPT"):
                self.server.recipients.append(re.search("<(.*)>", line.decode())[1])
            if line.upper().startswith(b"DATA"):
                self.wfile.write(b"354 continue\r\n")
                lines = iter(self.rfile.readline, b".\r\n")
                self.server.mails.append(b"".join(each.removeprefix(b".") for each in lines))
            self.wfile.write(b"250 ok\r\n")


@pytest.fixture
def smtp():
    with socketserver.TCPServer(("127.0.0.1", 0), Mailbox) as server:
        server.recipients, server.mails = [], []
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        yield server
        server.shutdown()


@pytest.fixture
def manage(tmp_path, server_url, namespace, smtp):
    config = {"LOCATION": server_url, "OPTIONS": {"namespace": namespace}}
    settings = f"FENCEPOST = {config!r}\nEMAIL_PORT = {smtp.server_address[1]}"
    (tmp_path / "conf.py").write_text(SETTINGS + settings)
    (tmp_path / "blog").mkdir()
    (tmp_path / "blog/tasks.py").write_text(TASKS)
    (tmp_path / "blog/views.py").write_text(URLS)
    env = {**os.environ, "DJANGO_SETTINGS_MODULE": "conf", "FENCEPOST_NAMESPACE": "production"}

    def manage(*args):
        command = [sys.executable, "-m", "django", *args]
        run = preloaded.DJANGO.run(command, env=env, cwd=tmp_path, capture_output=True, text=True)
        assert run.returncode == 0, run.stderr
        return run.stdout

    return manage


def test_site_needs_neither_celery_nor_beat(manage, smtp):
    id = manage("shell", "--verbosity=0", "-c", VIEW).strip()
    assert smtp.recipients.pop() == "direct@example.com"
    assert b"Subject: Direct" in smtp.mails.pop()
    assert not smtp.mails
    output = manage("fencepost_worker", "--burst", "--verbosity", "2")

    paths = ["blog.tasks.fetch", "blog.tasks.refresh", "blog.views.clean", MAIL_TASK]
    assert f"working on default: {', '.join(paths)}\n" in output
    assert re.search(r"clean \(0 3 \* \* \* Asia/Tokyo\): next run at \S+ 03:00:00 JST", output)
    next_run = re.search(r"refresh \(every 14h\): next run at (.*) UTC", output)[1]
    assert datetime.fromisoformat(next_run).replace(tzinfo=UTC).timestamp() % (14 * 3600) == 0
    assert re.search(r"job \w+ of fencepost\S+\.deliver took [\d.]+ s: done", output)
    assert re.search(rf"job {id} of blog.tasks.fetch took [\d.]+ s: retry", output)
    assert "secret" not in output

    [content] = smtp.mails
    mail = email.message_from_bytes(content, policy=email.policy.default)
    assert smtp.recipients == ["to@example.com", "cc@example.com", "bcc@xn--bcher-kva.example"]
    assert b"bcc@" not in content
    assert b"\n" not in content.replace(b"\r\n", b"")
    headers = [mail[name] for name in ("Subject", "Cc", "Reply-To", "X-Tag")]
    assert headers == ["Grüße", "cc@example.com", "reply@example.com", "weekly"]
    text, html, report, logo = (part for part in mail.walk() if not part.is_multipart())
    assert text.get_content().splitlines() == ["Schön", ".", "Ende"]
    assert html.get_content().strip() == "<p>Schön</p>"
    assert (report.get_filename(), report.get_content()) == ("report.pdf", bytes(range(256)) * 5000)
    assert (logo["Content-ID"], logo.get_content()) == ("<logo>", b"GIF89a")

    assert "refresh every 14h: checked" in manage("fencepost_jobs", "stats", "default")
    [job] = json.loads(manage("fencepost_jobs", "list", "default", "--json", "--settings", "conf"))
    assert (job["id"], job["state"]) == (id, "due")
    failed_at = datetime.strptime(re.search(rf"(.*) job {id}", output)[1], "%Y-%m-%d %H:%M:%S,%f")
    assert job["at"] - failed_at.replace(tzinfo=ZoneInfo("Asia/Tokyo")).timestamp() > 39
