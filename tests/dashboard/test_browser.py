"""``fencepost dashboard`` in Chromium."""

import re
import signal
import subprocess
import sys

import pytest
from playwright.sync_api import expect

from fencepost.jobs import Backoff
from support import preloaded
from support.browser import open_browser
from support.until import until_sync
from support.worlds.forum import Forum

pytestmark = pytest.mark.browser
expect.set_options(timeout=30_000)

TOKEN = "a-long-enough-token"
MARKUP = "\"'></pre><marquee>{{7*7}}&amp;"


@pytest.fixture(scope="module")
def browser():
    with open_browser() as browser:
        yield browser


@pytest.fixture
def address(server_url, namespace):
    command = [sys.executable, "-m", "fencepost", "dashboard", "--port=0", "--actions"]
    command += ["--url", server_url, "--namespace", namespace, "--token", TOKEN]
    with preloaded.CAMPUS.popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield re.search(r"http://\S+", process.stdout.readline())[0]
            process.send_signal(signal.SIGINT)
            assert process.wait(60) == 0
        finally:
            process.kill()


@pytest.fixture
def page(browser, address):
    credentials = {"username": "ann", "password": TOKEN}
    with browser.new_context(base_url=address, http_credentials=credentials) as context:
        page, errors = context.new_page(), []
        page.on("pageerror", lambda error: errors.append(error))
        page.on("console", lambda line: "Security Policy" in line.text and errors.append(line.text))
        yield page
    assert errors == []


def test_overview_updates_and_reports_a_lost_connection(client, page):
    task = client.jobs("mail").task("send")
    task.send()
    page.goto("/")
    ready = page.get_by_role("group", name="Ready jobs")
    expect(ready.locator("strong")).to_have_text("1")
    page.get_by_role("link", name="mail").focus()
    task.send()
    expect(ready.locator("strong")).to_have_text("2")
    expect(ready.locator("polyline")).to_have_attribute("points", re.compile(r",50 .*,0$"))
    expect(page.get_by_role("link", name="mail")).to_be_focused()
    page.context.set_offline(True)
    expect(page.get_by_role("alert")).to_be_visible()
    page.context.set_offline(False)
    expect(page.get_by_role("alert")).to_be_hidden()


def test_operator_can_manage_objects_with_markup_in_their_names(client, populate, page):
    def check(region):
        expect(page.get_by_role("region", name=region)).to_contain_text(MARKUP)
        expect(page.locator("marquee")).to_have_count(0)
        assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")
        overflowing = "boxes => boxes.filter(box => box.scrollWidth > box.clientWidth).length"
        assert page.locator(".scroll, pre").evaluate_all(overflowing) == 0

    def press(label, notice):
        page.get_by_role("button", name=label).click()
        expect(page.get_by_role("status")).to_contain_text(notice)
        page.wait_for_load_state()

    populate(MARKUP)
    queue, cache = client.jobs(MARKUP), client.cache("products", ttl=600)
    cache.set(MARKUP, 1, tags=[MARKUP])
    page.clock.install(time=0)
    page.clock.pause_at(3600)  # No refresh can replace an element between locating and clicking.
    page.set_viewport_size({"width": 360, "height": 740})
    page.goto("/")
    for region in ("Queues", "Flush lag", "Hot keys", "Locks", "Leaders"):
        check(region)
    for label in ("Dead", "Ready"):
        expect(page.locator(f"td[data-label={label}]")).to_be_in_viewport(ratio=1)

    page.get_by_role("region", name="Queues").get_by_role("link").click()
    page.locator("summary").click()
    expect(page.locator("pre")).to_contain_text("raise ConnectionError(message)")
    page.wait_for_load_state()
    check("Jobs")
    page.get_by_role("button", name="Discard").click()  # Playwright declines the confirmation.
    press("Pause", "paused")
    assert (queue.count().paused, queue.count().dead) == (True, 1)
    page.once("dialog", lambda dialog: dialog.accept())
    press("Discard", "discarded")
    assert queue.count().dead == 0

    page.goto("/")
    page.get_by_role("region", name="Hot keys").get_by_role("link").click()
    expect(page.get_by_role("textbox", name="Key")).to_have_value(MARKUP)
    page.wait_for_load_state()
    check("Explanation")
    press("Invalidate", "invalidated")
    assert cache.peek(MARKUP) is None


@pytest.mark.parametrize("kind", ["likes", "cache"])
def test_operator_can_replay_and_discard_dead_letters_on_a_phone(rejections, page, kind):
    def press(scope, label, notice, left):
        scope.get_by_role("button", name=label).click()
        expect(letters).to_have_count(left)
        expect(page.get_by_role("status")).to_contain_text(notice)
        page.wait_for_load_state()

    rejections.reject(kind, MARKUP, "cyril", "d" * 60)
    page.clock.install(time=0)
    page.clock.pause_at(3600)
    page.set_viewport_size({"width": 360, "height": 740})
    page.on("dialog", lambda dialog: dialog.accept())
    page.goto("/")
    page.locator("td", has_text="3 dead-lettered").get_by_role("link").click()
    letters = page.get_by_role("article")
    expect(letters).to_contain_text(["<marquee>banned"] * 3)
    page.wait_for_load_state()
    assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")
    with rejections.likes.flusher():
        if kind == "likes":
            press(page, "Replay all", "Nothing was saved", 3)
        rejections.repair()
        press(letters.filter(has_text=MARKUP), "Replay", "save", 2)
        assert rejections.saved(kind) == {"ann", MARKUP}
        press(letters.filter(has_text="cyril"), "Discard", "discarded", 1)
        press(page, "Replay all", "save", 0)
    assert rejections.saved(kind) == {"ann", MARKUP, "d" * 60}


def test_kinds_stay_text_and_a_rejected_reaction_can_be_replayed(client, sqlite_url, page):
    kind = f"{MARKUP}🎉~#%41 {'w' * 200}"
    with Forum(sqlite_url) as forum:
        emoji = forum.emoji(client)
        forum.reject(emoji, kind + "\u202e")
        page.set_viewport_size({"width": 360, "height": 740})
        page.goto("/journal?kind=likes&name=emoji")
        letter = page.get_by_role("article")
        label = f'Reaction (add "{kind}\\u202e"; remove "eyes") to item 1 by user 2'
        expect(letter.locator("code")).to_have_text(label)
        expect(page.locator("marquee")).to_have_count(0)
        assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")
        with emoji.flusher():
            letter.get_by_role("button", name="Replay").click()
            expect(page.get_by_role("status")).to_contain_text("saved")
        assert forum.sql("SELECT name FROM emoji WHERE user_id = 2") == [(kind + "\u202e",)]


def test_operator_reads_the_latest_error_and_runs_the_retries(client, page):
    queue = client.jobs("mail")

    @queue.job(backoff=Backoff(3600, cap=3600))
    def send():
        raise KeyError("address")

    send.send()
    with queue.worker():
        until_sync(lambda: queue.count().retrying)
    page.clock.install(time=0)
    page.clock.pause_at(3600)
    page.goto("/queue?name=mail")
    card = page.get_by_role("region", name="Latest error")
    expect(card.locator("summary")).to_have_text("KeyError: 'address'")
    assert card.locator("summary").bounding_box()["x"] > card.bounding_box()["x"] + 8
    run_all = card.get_by_role("button", name="Run all retries now")
    run_all.click()  # Playwright declines the confirmation.
    assert queue.count().ready == 0
    page.once("dialog", lambda dialog: dialog.accept())
    run_all.click()
    expect(page.get_by_role("status")).to_contain_text("now due")
    assert queue.count().ready == 1


@pytest.mark.parametrize("width", [1200, 360])
def test_operator_finds_replays_and_cancels_jobs(client, page, width):
    def follow(role, name):
        with page.expect_navigation():
            page.get_by_role(role, name=name).first.click()
        expect(page.locator("marquee")).to_have_count(0)
        assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")

    def fail(customer, note=""):
        raise ConnectionError(customer)

    queue = client.jobs(f"shop\u202e{MARKUP}", history=100)
    receipt = queue.job(name="receipt", retries=0)(fail)
    wanted = receipt.named(MARKUP).send(MARKUP, note="n" * 2000 + "end")
    receipt.send("bob@")
    queue.job(name="charge" + "s" * 80, retries=0)(fail).send("bob@")
    with queue.worker():
        until_sync(lambda: queue.count().dead == 3)
    page.clock.install(time=0)
    page.clock.pause_at(3600)
    page.set_viewport_size({"width": width, "height": 740})
    page.goto("/")
    follow("link", "shop")

    page.get_by_role("searchbox").fill(MARKUP)
    follow("button", "Search")
    expect(page.get_by_role("searchbox")).to_have_value(MARKUP)
    expect(page.get_by_role("article")).to_have_count(1)
    expect(page.get_by_role("article")).to_be_in_viewport()
    follow("link", "receipt(")
    expect(page.get_by_role("region", name="Arguments")).to_contain_text("n" * 2000 + "end")
    expect(page.get_by_role("region", name="Last error").locator("pre")).to_contain_text(MARKUP)
    expect(page.get_by_role("region", name="History")).to_contain_text("Failed, given up")

    follow("link", "shop")
    follow("link", "receipt 2")
    follow("link", "Replay matching dead jobs")
    assert queue.count().dead == 3
    follow("button", "Replay 2 dead jobs")
    expect(page.get_by_role("status")).to_have_text("Jobs replayed: 2.")
    assert [job.task for job in queue.list_jobs()] == ["receipt"] * 2
    follow("link", "Finished")
    expect(page.get_by_role("article")).to_have_count(2)

    follow("link", "Ready")
    follow("link", "marquee")
    page.get_by_role("button", name="Cancel").click()  # Playwright declines the confirmation.
    assert wanted.status().state == "ready"
    page.once("dialog", lambda dialog: dialog.accept())
    with page.expect_event("dialog") as question:
        follow("button", "Cancel")
    assert f"receipt({MARKUP!r}, note=" in question.value.message
    assert wanted.status().state == "cancelled"

    page.get_by_role("searchbox").fill("bob@")
    follow("button", "Search")
    follow("link", "Discard matching dead jobs")
    follow("button", "Discard 1 dead job")
    assert (queue.count().dead, queue.count().ready) == (0, 1)


@pytest.fixture
def webhooks(client, page):
    """A queue in which two jobs of each of three customers wait for a retry."""
    queue = client.jobs("hooks")

    @queue.job(backoff=Backoff(3600, cap=3600))
    def webhook(order):
        raise ConnectionError("no answer")

    for customer in ("gone", "back", "other") * 2:
        webhook.send({"lines": "x" * 300, "url": f"{MARKUP}{customer}.example"})
    with queue.worker():
        until_sync(lambda: queue.count().due == 6)
    page.clock.install(time=0)
    page.clock.pause_at(3600)
    return queue


def test_operator_cancels_and_runs_the_retrying_jobs_of_a_search(webhooks, page):
    def follow(role, name):
        with page.expect_navigation():
            page.get_by_role(role, name=name).first.click()
        expect(page.locator("marquee")).to_have_count(0)
        assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")

    def search(text):
        page.get_by_role("searchbox").fill(text)
        follow("button", "Search")

    page.set_viewport_size({"width": 360, "height": 740})
    page.goto("/queue?name=hooks")
    search("gone.example")
    expect(page.get_by_role("article")).to_contain_text(["&amp;gone.example"] * 2)
    assert page.get_by_role("search").evaluate("form => form.offsetTop") < 200
    follow("link", "Cancel matching retrying jobs")
    expect(page.locator("tbody tr")).to_contain_text(["&amp;gone.example"] * 2)
    follow("button", "Cancel 2 retrying jobs")
    expect(page.get_by_role("status")).to_have_text("Jobs cancelled: 2.")

    search("back.example")
    follow("link", "Run matching retrying jobs now")
    follow("button", "Run 2 retrying jobs now")
    expect(page.get_by_role("status")).to_have_text("Jobs made ready: 2.")
    assert len(webhooks.list_jobs("ready", match="back.example")) == webhooks.count().ready == 2

    search("other.example")
    follow("link", "webhook(")
    follow("button", "Run now")
    expect(page.get_by_role("status")).to_have_text("The job is now due.")
    assert (webhooks.count().ready, webhooks.count().due) == (3, 1)


@pytest.mark.parametrize("protected", [True, False])
def test_double_click_sends_a_bulk_action_once(webhooks, page, protected):
    page.goto("/queue/review?name=hooks&action=cancel&match=gone.example")
    # The page stays, as it does while a slow request runs, and counts what it would send.
    page.evaluate("""() => {
        window.sent = 0;
        addEventListener("submit", (event) => { sent++; event.preventDefault(); });
    }""")
    if not protected:
        page.evaluate("addEventListener('submit', (event) => event.submitter.disabled = false)")
    page.get_by_role("button", name="Cancel 2").dblclick()
    assert page.evaluate("sent") == (1 if protected else 2)
