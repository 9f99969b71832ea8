"""What the dashboard adds in Django's admin: the outbox, a log, local times, and Django's cache."""

import html
import re
import shlex
from datetime import datetime
from zoneinfo import ZoneInfo

import pytest
from django.conf import settings
from django.contrib import admin
from django.core.cache import caches
from django.core.mail import send_mail
from django.core.management import call_command
from django.db import connection, transaction
from django.urls import path
from playwright.sync_api import expect

from fencepost.dashboard import monitor, outbox
from fencepost.dashboard.pages import PAGE_SIZE
from fencepost.integrations.django import get_client
from fencepost.integrations.django.likes import cache_of, get_likes
from fencepost.integrations.django.outbox import relay
from fencepost.integrations.django.tasks import chain, step
from fencepost.integrations.django.tasks.framework import task_backends
from fencepost.jobs.encoding.record import MAIL_TASK
from fencepost.likes.protocol import remote_replay
from integrations.django_project.admin_site import PASSWORD, on_sqlite, staff
from integrations.django_project.forum.models import Member, Post
from integrations.django_project.forum.tasks import echo, fail_until

pytestmark = [
    pytest.mark.usefixtures("admin_site"),
    pytest.mark.filterwarnings("ignore:.*(EMAIL_BACKEND|MAILERS|get_connection)"),
]
expect.set_options(timeout=30_000)

ROOT = "/admin/fencepost_dashboard/dashboard/"
QUEUE = f"{ROOT}queue?name=default"
NO_RELAY = "No relay seems to be delivering them"


@pytest.fixture
def server_url(scratch):
    """A private server, which is small enough for one refresh to scan all of its keys."""
    return scratch.url


@pytest.fixture
def http(admin_site, monkeypatch):
    monkeypatch.setattr(monitor, "SNAPSHOT_TTL", 0)
    return staff("ann", "change_dashboard")


@pytest.fixture
def queued_mail(admin_site, configure):
    configure(
        EMAIL_BACKEND="fencepost.integrations.django.mail.QueuedBackend",
        FENCEPOST=settings.FENCEPOST
        | {"EMAIL_BACKEND": "django.core.mail.backends.locmem.EmailBackend"},
    )


def text(response):
    return " ".join(html.unescape(re.sub("<[^>]*>", " ", response.text)).split())


def link(response, pattern):
    return html.unescape(re.search(rf'(?:action|href)="([^"]*{pattern}[^"]*)"', response.text)[1])


def dead_task(work, attempt=1042):
    result = fail_until.enqueue(attempt)
    work()
    return result.id


def queue():
    return task_backends["default"].queue()


# -- The outbox


@pytest.mark.usefixtures("queued_mail")
def test_waiting_mails_are_counted_found_and_explained(http):
    with transaction.atomic():
        Member.objects.create()
        for number in range(5):
            send_mail("Code", "secret", "site@example.org", [f"user{number}@example.org"])
    connection.cursor().execute("UPDATE fencepost_outbox SET at_ms = at_ms - 600000")
    for url in (ROOT, QUEUE, f"{ROOT}queue/summary?name=default"):
        page = text(http.get(url))
        assert f"5 undelivered for the queue 'default', the oldest for 10 min. {NO_RELAY}" in page
        assert ("Idle" in page, "Stuck in the outbox" in page) == (False, True)
    assert http.get(QUEUE).text.count("<article") == 5
    found = http.get(f"{QUEUE}&match=user3@")
    assert found.text.count("<article") == 1
    job = link(found, "/job")
    assert re.search(
        r"In the outbox .* Arguments \['user3@example.org'\] History", text(http.get(job))
    )
    assert "There are no matching" in text(http.get(f"{QUEUE}&match=secret"))

    assert relay().once() == 5  # A delivered row may stay in the table.
    page = text(http.get(QUEUE))
    assert ("In the outbox 0 Ready jobs 5" in page, NO_RELAY in page) == (True, False)
    assert http.get(f"{QUEUE}&match=user3@").text.count("<article") == 1
    assert "In the outbox" not in text(http.get(job))


@on_sqlite
def test_outbox_is_paged_and_a_search_of_it_is_bounded(http, monkeypatch):
    with transaction.atomic():
        for number in range(PAGE_SIZE + 2):
            echo.enqueue(f"n{number}")
    first = http.get(QUEUE)
    second = http.get(link(first, "after="))
    assert [page.text.count("<article") for page in (first, second)] == [PAGE_SIZE, 2]
    monkeypatch.setattr(outbox, "MAX_EXAMINED", PAGE_SIZE)
    page = http.get(f"{QUEUE}&match=echo('n{PAGE_SIZE}')")
    assert "The outbox may hold further matches" in text(page)
    page = http.get(link(page, "state=outbox"))
    assert http.get(link(page, "after=")).text.count("<article") == 1


@on_sqlite
def test_row_beside_a_live_worker_is_no_problem_at_first(http, monkeypatch):
    with queue().worker():
        queue().handle(echo.enqueue().id).result(wait=60)
        with transaction.atomic():
            echo.enqueue()
        for seconds, warns in ((3600, False), (-1, True)):
            monkeypatch.setattr(outbox, "STUCK_AFTER", seconds)
            page = text(http.get(QUEUE))
            assert ("In the outbox 1" in page, NO_RELAY in page) == (True, warns)


@on_sqlite
def test_outbox_is_shown_if_the_server_is_empty_or_down(http, configure, client, tmp_path):
    with transaction.atomic():
        echo.enqueue("waiting")
    queue().binding.destination.close()
    client.command("FLUSHALL")
    assert "echo('waiting')" in text(http.get(link(http.get(ROOT), "queue")))
    options = settings.FENCEPOST["OPTIONS"] | {"timeout": 0.05}
    server = {"LOCATION": f"unix://{tmp_path}/none", "OPTIONS": options}
    configure(FENCEPOST=settings.FENCEPOST | server)
    assert re.search("1 undelivered .* while Redis is unreachable", text(http.get(ROOT)))


@on_sqlite
def test_other_namespaces_rows_stay_hidden_and_a_missing_table_hides_no_job(http):
    echo.enqueue("ours")
    with transaction.atomic():
        echo.enqueue("theirs")
    connection.cursor().execute("UPDATE fencepost_outbox SET namespace = 'other', at_ms = 0")
    page = text(http.get(f"{QUEUE}&match=echo('theirs')"))
    assert ("another namespace, 'other'" in page, "no matching" in page) == (True, True)
    connection.cursor().execute("DROP TABLE fencepost_outbox")
    page = text(http.get(f"{QUEUE}&match=ours"))
    assert ("Cannot read the outbox" in page, "echo('ours')" in page) == (True, True)


@on_sqlite
def test_chain_in_the_outbox_is_listed(http):
    with transaction.atomic():
        chain.enqueue(step(echo, 1), step(echo, 2))
    assert "In the outbox" in text(http.get(link(http.get(QUEUE), "/job")))


# -- Actions


def test_actions_are_logged_with_their_user_job_and_result(http, work):
    from django.contrib.admin.models import LogEntry

    id, reader = dead_task(work), staff("bob", "view_dashboard")
    discard = link(http.get(QUEUE), "actions/discard")
    assert reader.post(discard).status_code == 403
    assert [http.post(url).status_code for url in (discard, discard)] == [303, 303]
    assert http.post(f"{ROOT}actions/pause?name=%00<marquee>").status_code == 404
    other = dead_task(work, 7)
    review = http.get(f"{ROOT}queue/review?name=default&action=replay&match=fail_until(7)")
    jobs = re.search('name="jobs" value="([^"]*)"', review.text)[1]
    http.post(link(review, "replay-jobs"), {"jobs": jobs})

    entries = LogEntry.objects.order_by("pk")
    assert {entry.user.username for entry in entries} == {"ann"}
    done, repeated, failed, bulk = (
        f"{each.object_repr}: {each.change_message}" for each in entries
    )
    call = f"{fail_until.module_path}(1042)"
    assert done == f"Discard a dead job (queue default): The job was discarded.\n{call}; id: {id}"
    assert ("Nothing was changed" in repeated, "There is no queue" in failed) == (True, True)
    assert re.search(f"Jobs replayed: 1.\n.*{other}", bulk)
    assert "Discard a dead job" in text(http.get("/admin/"))
    assert "<marquee>" not in reader.get(f"{ROOT}log").text
    found = reader.get(f"{ROOT}log?match=fail_until(1042)")
    assert (found.text.count("<article"), "(queue default) ann" in text(found)) == (1, True)


@on_sqlite
@pytest.mark.parametrize(
    ("action", "protected"), [("replay", True), ("discard", True), ("discard", False)]
)
def test_dead_letter_is_changed_under_atomic_requests(
    http, configure, monkeypatch, action, protected
):
    posts = settings.FENCEPOST["LIKES"]["posts"] | {"OPTIONS": {"dead_letter_after": 0.01}}
    configure(FENCEPOST=settings.FENCEPOST | {"LIKES": {"posts": posts}})
    ban = "BEFORE INSERT ON forum_post_fans BEGIN SELECT RAISE(ABORT, 'suspended'); END"
    connection.cursor().execute(f"CREATE TRIGGER ban {ban}")
    post, likes = Post.objects.create(), get_likes("posts")
    likes.like(post.pk, Member.objects.create().pk)
    assert likes.drain(60) == 0
    connection.cursor().execute("DROP TRIGGER ban")
    monkeypatch.setitem(connection.settings_dict, "ATOMIC_REQUESTS", True)
    if not protected:
        monkeypatch.setattr(transaction, "non_atomic_requests", lambda using: lambda view: view)
        monkeypatch.setattr(remote_replay, "TIMEOUT", 1.0)
        configure(ROOT_URLCONF=type("Urls", (), {"urlpatterns": [path("admin/", admin.site.urls)]}))
    page = http.get(link(http.get(ROOT), "journal"))
    letters = re.search('name="letters" value="([^"]*)"', page.text)[1]
    with cache_of("posts").flusher():
        response = http.post(link(page, f"{action}-dead-letters"), {"letters": letters})
    assert response.status_code == (303 if protected else 503)
    if protected:
        assert (likes.dead_letters(), post.fans.count()) == ([], action == "replay")


@on_sqlite
@pytest.mark.browser
def test_page_says_which_action_an_expired_session_has_prevented(http, work, open_page):
    id = dead_task(work)
    page = open_page(http)
    page.clock.install(time=0)
    page.clock.pause_at(3600)  # No refresh notices the expiry before the click.
    page.goto(QUEUE)
    http.session.delete()
    page.get_by_role("button", name="Replay").click()
    page.get_by_label("Username").fill("ann")
    page.get_by_label("Password").first.fill(PASSWORD)
    page.get_by_role("button", name="Log in").click()
    expect(page.get_by_role("status")).to_contain_text("“Replay a dead job” was not done")
    expect(page.get_by_role("region", name="Job", exact=True)).to_contain_text(id)
    assert queue().count().dead == 1


@on_sqlite
@pytest.mark.browser
def test_open_pages_stop_showing_jobs_without_the_permission(http, work, open_page):
    id = dead_task(work)
    pages = [open_page(http), open_page(http)]
    for page, url in zip(pages, (QUEUE, f"{ROOT}job?name=default&id={id}"), strict=True):
        page.clock.install()
        page.goto(url)
        expect(page.locator("main")).to_contain_text("1042")
    http.user.user_permissions.clear()
    for page in pages:
        page.clock.fast_forward(5000)
        expect(page.locator("body")).to_have_text("403 Forbidden")


# -- Recognizing a job


@on_sqlite
@pytest.mark.browser
def test_back_after_a_replay_says_that_the_job_has_left(http, work, configure, open_page):
    tasks = settings.TASKS["default"] | {"OPTIONS": {"result_ttl": 0}}
    configure(TASKS={"default": tasks})
    id = dead_task(work)
    page = open_page(http)
    page.goto(QUEUE)
    page.get_by_role("searchbox").fill("fail_until(1042)")
    with page.expect_navigation():
        page.get_by_role("button", name="Search").click()
    page.get_by_role("link", name="fail_until(1042)").click()
    with page.expect_navigation(url="**/queue?*"):
        page.get_by_role("button", name="Replay").click()
    assert queue().handle(id).cancel()
    assert page.go_back().status == 200
    expect(page.get_by_role("heading")).to_have_text("The job has left the queue")
    expect(page.get_by_role("alert")).to_have_count(0)


@on_sqlite
@pytest.mark.usefixtures("queued_mail")
def test_task_field_suggests_the_mail_task(http):
    echo.enqueue()
    options = re.findall('<option value="([^"]*)"', http.get(QUEUE).text)
    assert list(map(html.unescape, options)) == [MAIL_TASK, echo.module_path]
    assert f"The closest names are {MAIL_TASK}" in text(http.get(f"{QUEUE}&task=mail"))


@on_sqlite
def test_times_are_in_the_sites_zone(http):
    at = datetime(2040, 7, 1, 9, 30, tzinfo=ZoneInfo("Europe/Berlin"))
    id = echo.using(run_after=at).enqueue().id
    for url in (QUEUE, f"{ROOT}job?name=default&id={id}"):
        assert "2040-07-01 09:30:00 CEST" in text(http.get(url))


# -- Django's cache


@on_sqlite
@pytest.mark.filterwarnings("ignore:Cache key contains")
@pytest.mark.parametrize("key", ["menu", 'it\'s "$(a)" \\ ü\u202e<b>'])
def test_cache_page_shows_how_to_delete_a_key_of_djangos_cache(http, capsys, key):
    caches["default"].set_many({key: 1, "other": 2})
    for name in ("default", "typo", ""):
        page = http.get(f"{ROOT}cache", {"name": name, "key": key})
        assert "covers only native caches" in text(page)
        assert ("No entry is stored" in page.text, "actions/" in page.text) == (False, False)
    command = shlex.split(html.unescape(re.search("<pre>(.*)</pre>", page.text)[1]))
    assert command[:2] == ["python", "manage.py"]
    call_command(*command[2:])
    assert capsys.readouterr().out.endswith("True\n")
    assert caches["default"].get_many([key, "other"]) == {"other": 2}

    get_client().cache("native").set(key, 1)
    page = http.get(f"{ROOT}cache", {"name": "native", "key": key}).text
    assert ("covers only" in page, "actions/invalidate" in page) == (False, True)


def test_action_runs_although_the_log_cannot_be_written(http, work, caplog):
    dead_task(work)
    connection.cursor().execute("DROP TABLE django_admin_log")
    assert http.post(f"{ROOT}actions/pause?name=default").status_code == 303
    assert get_client().jobs("default").count().paused
    assert "of 'ann' is missing from the admin's log" in caplog.text
