"""A project from ``startproject`` with the first settings of every guide, and its admin in Chromium."""

import contextlib
import re
import subprocess
import sys

import django
import httpx
import pytest
from playwright.sync_api import expect

from integrations.django_project.test_guide import Project, read_page
from support.browser import open_browser
from support.servers.ports import free_port
from support.servers.smtp import SmtpServer
from support.servers.valkey import ServerProcess
from support.until import until_sync

FRAMEWORK = "django.tasks" if django.VERSION >= (6, 0) else "django_tasks"
TASKS = f"""
from {FRAMEWORK} import task

@task
def charge(order):
    raise ValueError("card declined")
"""
USE = """
from django.contrib.auth.models import Permission
from django.core import mail
from django.core.cache import cache
from django.core.management import call_command
from django.db import transaction
from blog.tasks import charge
from blog.views import likes
call_command("makemigrations", "blog", "qa")
call_command("migrate")
call_command("makemigrations", check=True)
call_command("dumpdata", all=True)
call_command("dumpdata", "fencepost_dashboard")
for name, codename in [("editor", "view_user"), ("support", "view_dashboard"), ("olga", "change_dashboard")]:
    user = User.objects.create_user(name, password="password", is_staff=True)
    user.user_permissions.add(Permission.objects.get(codename=codename))
cache.set("price", 49)
assert cache.get("price") == 49
likes.like(Post.objects.create(), user)
likes.drain()
for commits in (True, False):
    with transaction.atomic():
        user.save()
        charge.enqueue(4711)
        mail.send_mail("Welcome", "", None, ["ann@example.test"])
        transaction.set_rollback(not commits)
"""
SITE = """
PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]
LOGGING = {
    "version": 1,
    "handlers": {"file": {"class": "logging.FileHandler", "filename": "actions.log"}},
    "loggers": {"fencepost.dashboard": {"handlers": ["file"], "level": "INFO"}},
}
"""
URLS = """
from django.core import mail
mail.DNS_NAME._fqdn = "site.test"
my_site = admin.AdminSite(name="own")
{}
urlpatterns += [path("staff/", my_site.urls)]
"""


def blocks(page, heading):
    section = read_page(page).split(f"\n## {heading}\n")[1].split("\n## ")[0]
    return re.findall(r"```py\n.*?```", section, re.DOTALL)


@pytest.fixture
def smtp():
    with SmtpServer() as server:
        yield server


@pytest.fixture
def site(tmp_path, smtp):
    has_mailers = django.VERSION >= (6, 1)
    admin_settings, own_site = blocks("dashboard.md", "Show it in Django's admin")
    votes = read_page("reactions.md")
    (tmp_path / "qa").mkdir()
    printed = [
        *blocks("django.md", "Use the cache")[:2],
        *blocks("django-tasks.md", "Run tasks")[:2],
        blocks("django-mail.md", "Send mail")[not has_mailers],
        *blocks("django-likes.md", "Use your existing models"),
        *blocks("django-likes.md", "Like a post and show a page"),
        *re.findall(r"```py\n# (?:mysite/settings|qa/models).*?```", votes, re.DOTALL),
        admin_settings,
    ]
    # Each guide names the server in the same words, and says to do that only once.
    text = "".join(dict.fromkeys(printed)).replace("Your existing models", "blog/models.py")
    project = Project(tmp_path, "blog", text)
    port = "MAILERS['smtp']['OPTIONS']['port']" if has_mailers else "EMAIL_PORT"
    project.append("mysite/settings.py", f"{port} = {smtp.port}\n{SITE}")
    if FRAMEWORK == "django_tasks":
        project.append("mysite/settings.py", 'INSTALLED_APPS += ["django_tasks"]\n')
    project.append("mysite/urls.py", URLS.format(own_site.removeprefix("```py").strip("`")))
    project.append("blog/tasks.py", TASKS)
    with ServerProcess() as server:
        project.env["REDIS_URL"] = server.url
        project.manage("shell", "-c", USE)
        assert smtp.mails == []
        project.manage("fencepost_worker", "--burst")
        yield project


def test_first_settings_of_all_guides_work_together(site, smtp):
    assert (smtp.recipients, site.saved_likes()) == (["ann@example.test"], [1])
    advice = site.manage("fencepost_jobs", "history", "default")
    option = re.search(r'("OPTIONS": .*) in TASKS', advice)[1].replace(": N", ": 100")
    site.append("mysite/settings.py", f"TASKS['default'] |= {{{option}}}\n")
    site.manage("shell", "-c", "from blog.tasks import charge; charge.enqueue(1)")
    site.manage("fencepost_worker", "--burst")
    assert "blog.tasks.charge" in site.manage("fencepost_jobs", "history", "default")


@contextlib.contextmanager
def serve(site, interface):
    port = free_port()
    arguments = {
        "wsgi": ["manage.py", "runserver", "--noreload", f"127.0.0.1:{port}"],
        "asgi": ["-m", "uvicorn", "mysite.asgi:application", f"--port={port}"],
    }
    address = f"http://127.0.0.1:{port}"

    def is_up():
        with contextlib.suppress(httpx.TransportError):
            return httpx.get(f"{address}/admin/login/", trust_env=False).raise_for_status()

    command = [sys.executable, *arguments[interface]]
    with subprocess.Popen(command, cwd=site.folder, env=site.env) as process:
        try:
            until_sync(is_up, timeout=100, interval=0.1)
            yield address
        finally:
            process.kill()


def sign_in(page, name):
    page.get_by_label("Username").fill(name)
    page.get_by_label("Password").fill("password")
    with page.expect_navigation():
        page.get_by_role("button", name="Log in").click()


@pytest.mark.browser
@pytest.mark.parametrize(("interface", "admin"), [("wsgi", "/admin/"), ("asgi", "/staff/")])
def test_staff_see_and_replay_jobs_in_the_admin(site, interface, admin):
    expect.set_options(timeout=30_000)
    root = f"{admin}fencepost_dashboard/dashboard/"
    pause = f"{root}actions/pause?name=default"
    with serve(site, interface) as address, open_browser() as browser:
        page, errors = browser.new_page(base_url=address), []
        page.on("pageerror", lambda error: errors.append(error))
        page.on("console", lambda line: "Security Policy" in line.text and errors.append(line.text))

        def post(*, with_token):
            cookies = {each["name"]: each["value"] for each in page.context.cookies()}
            form = {"csrfmiddlewaretoken": cookies["csrftoken"] if with_token else ""}
            return page.request.post(pause, form=form, max_redirects=0).status

        page.goto(admin)
        sign_in(page, "editor")
        assert root not in page.content()
        assert (page.request.get(root).status, post(with_token=True)) == (403, 403)

        page.context.clear_cookies()
        page.goto(admin)
        sign_in(page, "support")
        page.get_by_role("link", name="Dashboard", exact=True).click()
        page.get_by_role("link", name="default").click()
        expect(page.locator("main")).to_contain_text("card declined")
        expect(page.locator("form[method=post]")).to_have_count(0)
        assert post(with_token=True) == 403

        # The page's own refresh finds that the session has ended.
        page.context.clear_cookies()
        page.wait_for_url(re.compile(f"{admin}login/"))
        sign_in(page, "olga")
        assert post(with_token=False) == 403
        page.get_by_role("button", name="Replay", exact=True).click()
        expect(page.get_by_role("status")).to_have_text("The job was replayed.")
        with page.expect_response(re.compile("/queue/summary")):
            pass
        page.get_by_role("button", name="Pause").click()  # A refresh has replaced this form.
        expect(page.get_by_role("status")).to_contain_text("The queue was paused.")
        page.goto(pause)  # The sign-in page returns like this to an action that it has interrupted.
        expect(page.get_by_role("status")).to_contain_text("“Pause” was not done")
        page.get_by_role("link", name="Admin").click()
        expect(page).to_have_url(admin)
    assert errors == []
    assert re.search(r"retry .* requested by 'olga'", (site.folder / "actions.log").read_text())
