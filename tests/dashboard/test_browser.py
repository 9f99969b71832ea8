"""``fencepost dashboard`` in Chromium."""

import contextlib
import itertools
import re
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
from playwright.sync_api import expect

from fencepost.jobs import Backoff
from support import preloaded
from support.browser import open_browser
from support.until import until_sync
from support.worlds.forum import Forum
from support.worlds.rejections import backdate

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

    page.get_by_label("Task", exact=True).clear()  # The action has kept the search.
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


# -- An action changes only what the page showed, and loses nothing


def press(page, label, scope=None):
    """Press a button, accept its question, and return the question."""
    questions = []

    def accept(dialog):
        questions.append(dialog.message)
        dialog.accept()

    page.on("dialog", accept)
    with page.expect_navigation():
        (scope or page).get_by_role("button", name=label, exact=True).first.press("Enter")
    page.remove_listener("dialog", accept)
    return "".join(questions)


def test_action_spares_another_dead_job_with_the_same_id(dead_jobs, page):
    queue = dead_jobs("mail", "a")
    for path, label in itertools.product(["/queue?", "/job?id=a&"], ["Discard", "Replay"]):
        page.goto(f"{path}name=mail&match=a")
        queue.dead.discard("a")
        queue.task("deliver").named("a").send("second")
        with queue.worker():
            until_sync(lambda: queue.count().dead, interval=0.02)
        press(page, label)
        expect(page.get_by_role("status")).to_contain_text("no longer the job")
        expect(page.get_by_role("region", name="Arguments")).to_contain_text("second")
        assert queue.count().dead == 1
    press(page, "Discard")
    assert queue.count().dead == 0
    expect(page.get_by_role("searchbox")).to_have_value("a")


@pytest.mark.parametrize(("kind", "count"), [("likes", 21), ("cache", 2)])
def test_discard_all_spares_later_dead_letters(rejections, page, kind, count):
    rejections.reject(kind, *(f"user{number}" for number in range(count)))
    page.goto(f"/journal?kind={kind}&name=posts")
    rejections.sql("INSERT INTO banned VALUES ('late')")
    rejections.write(kind, "late")
    assert rejections.journals[kind].drain(60) == 0
    with rejections.likes.flusher():
        assert f"Delete {count} dead letters" in press(page, "Discard all")
    expect(page.get_by_role("article")).to_contain_text(["late"])
    assert len(rejections.journals[kind].dead_letters()) == 1


def test_discard_needs_a_tick_without_javascript(browser, address, dead_jobs):
    queue = dead_jobs("mail", "a")
    credentials = {"username": "ann", "password": TOKEN}
    with browser.new_context(http_credentials=credentials, java_script_enabled=False) as context:
        page = context.new_page()
        page.goto(f"{address}/queue?name=mail&state=dead")
        discard = page.get_by_role("button", name="Discard", exact=True)
        discard.click()
        expect(page.get_by_role("checkbox")).to_be_focused()
        assert queue.count().dead == 1
        page.get_by_role("checkbox").check()
        with page.expect_navigation():
            discard.click()
    assert queue.count().dead == 0


def test_overview_marks_changes_that_nobody_saves(client, rejections, page):
    rejections.write("likes", "ann")
    rejections.write("cache", "ann")
    page.goto("/")
    table = page.get_by_role("region", name="Flush lag")
    expect(table.locator("[data-label=Pending]")).to_have_text(["1 item", "1 key"])
    expect(page.locator(".alarm, .bad:visible")).to_have_count(0)
    backdate(client, 540)
    expect(table.locator(".alarm")).to_have_text(["9 min"] * 2)
    expect(table.locator(".badge.bad")).to_have_text(["Not saved in time"] * 2)
    expect(page.locator(".tile.alarm")).to_contain_text("Longest flush lag")
    page.goto("/journal?kind=likes&name=posts")
    expect(page.get_by_role("group", name="Pending items")).to_contain_text("1")
    expect(page.locator(".tile.alarm")).to_contain_text("9 min")
    expect(page.get_by_text("No flusher is running")).to_be_visible()


def test_pasted_spaces_do_not_hide_a_cache_entry(client, page):
    def explain(name, key):
        page.get_by_label("Cache name").fill(name)
        page.get_by_label("Key").fill(key)
        press(page, "Explain")
        return page.get_by_role("region", name="Explanation")

    cache = client.cache("products", ttl=600)
    for key in ("a", "b", "b "):
        cache.set(key, 1)
    page.goto("/cache")
    for name, key, left in [("products ", " a ", {"b", "b "}), ("products", "b ", {"b"})]:
        expect(explain(name, key).locator(".badge")).to_have_text("fresh")
        press(page, "Invalidate")
        assert {key for key in ("a", "b", "b ") if cache.peek(key)} == left
    expect(explain("product", "b")).to_contain_text("No native cache named product has")
    expect(explain("products", "c")).to_contain_text("No entry is stored")


def test_actions_keep_the_search_and_the_tab(webhooks, page):
    def check():
        expect(page.get_by_role("searchbox")).to_have_value("gone")
        expect(page.locator("[aria-current]")).to_have_text("All unfinished")

    page.goto("/queue?name=hooks&match=gone&state=unfinished")
    with page.expect_response("**/summary?*"):
        page.clock.run_for(2000)  # The poll replaces the first button.
    page.get_by_label("Task", exact=True).fill("half typ")
    press(page, "Pause")
    check()
    expect(page.get_by_label("Task", exact=True)).to_have_value("half typ")
    for link, label in [("webhook(", "Run now"), ("Run matching", "Run 1 retrying job now")]:
        with page.expect_navigation():
            page.get_by_role("link", name=link).last.click()
        press(page, label)
        check()
    for label in ("Resume", "Run all retries now", "Cancel"):
        press(page, label)
        check()
    page.locator("[method=post]").first.evaluate("form => form.action = '/actions/pause?name=typo'")
    press(page, "Pause")
    page.get_by_role("link", name="Go back").click()
    check()


@pytest.mark.parametrize(("protected", "left"), [(True, 1), (False, 0)])
def test_second_click_does_not_press_the_next_jobs_button(dead_jobs, page, protected, left):
    queue = dead_jobs("mail", "a", "b")
    page.goto("/queue?name=mail&done=retry")  # The notice does not move the list again.
    button = page.get_by_role("button", name="Replay").first
    # A busy machine could need more than the second for which the next page ignores a click.
    rate = {"playbackRate": 0}
    button.hover()
    page.context.new_cdp_session(page).send("Animation.setPlaybackRate", rate)
    with page.expect_navigation():
        button.click()
    if not protected:
        page.evaluate("document.getAnimations().forEach((animation) => animation.cancel())")
    page.evaluate("addEventListener('submit', () => sessionStorage.sent = 'again')")
    box = button.bounding_box()
    with page.expect_navigation() if not protected else contextlib.nullcontext():
        page.mouse.click(box["x"] + 5, box["y"] + 5)
    assert (page.evaluate("sessionStorage.sent") is None, queue.count().dead) == (protected, left)


def test_click_before_the_last_reply_is_sent_too(dead_jobs, page):
    queue = dead_jobs("mail", "a", "b")
    page.goto("/queue?name=mail")
    boxes = [button.bounding_box() for button in page.get_by_role("button", name="Replay").all()]
    page.route("**/actions/**", lambda route: route.fetch(max_redirects=0))  # No reply arrives.
    for box in boxes:
        with page.expect_request("**/actions/**"):
            page.mouse.click(box["x"] + 5, box["y"] + 5)
    until_sync(lambda: page.wait_for_timeout(20) or queue.count().ready == 2)


def test_poll_moves_neither_the_focus_nor_typed_text(dead_jobs, page):
    queue = dead_jobs("mail", "a")
    page.goto("/queue?name=mail")
    page.get_by_role("button", name="Pause").focus()
    page.get_by_role("heading", name="mail").click()
    ready = page.get_by_role("group", name="Ready jobs").locator("strong")
    queue.task("deliver").send("b")
    expect(ready).to_have_text("1")
    assert page.evaluate("document.activeElement === document.body")
    page.get_by_role("searchbox").fill("half")
    queue.task("deliver").send("c")
    expect(ready).to_have_text("2")
    expect(page.get_by_role("searchbox")).to_be_focused()
    expect(page.get_by_role("searchbox")).to_have_value("half")


# -- The pages show what is true now.


def fail_jobs(client, *groups):
    """Let jobs fail once, in order. A group is a task's name, an error type and the jobs' ids."""
    queue = client.jobs("mail")
    errors = {"OSError": OSError, "KeyError": KeyError}

    def invoice(error: str) -> None:
        raise errors[error]("invoice")  # in the invoice

    def receipt(error: str) -> None:
        raise errors[error]("receipt")  # in the receipt

    def fatal(error: str) -> None:
        raise errors[error]("fatal")

    tasks = {
        function.__name__: queue.job(backoff=Backoff(3600, cap=3600), retries=retries)(function)
        for function, retries in ((invoice, 5), (receipt, 5), (fatal, 0))
    }
    for task, error, ids in groups:
        for id in ids:
            tasks[task].named(id).send(error)
        with ThreadPoolExecutor() as threads:  # Playwright has an event loop in this thread.
            threads.submit(queue.worker(concurrency=8).run, burst=True).result()
    return queue


@pytest.mark.parametrize("task", ["receipt", "fatal"], ids=["cancelled", "dead"])
def test_latest_error_is_that_of_a_retrying_job(client, page, task):
    queue = fail_jobs(client, ("invoice", "OSError", ["a"]), (task, "KeyError", ["b"]))
    if task == "receipt":
        queue.handle("b").cancel()
    page.goto("/queue?name=mail")
    card = page.get_by_role("region", name="Latest error")
    assert card.locator("summary").inner_text() == "OSError: invoice"
    assert "1970" not in card.inner_text()


def test_open_page_drops_the_error_once_no_job_is_retrying(client, page):
    queue = fail_jobs(client, ("invoice", "OSError", ["a"]))
    page.goto("/queue?name=mail")
    card = page.get_by_role("region", name="Latest error")
    expect(card).to_be_visible()
    queue.handle("a").cancel()
    expect(card).to_have_count(0)


@pytest.mark.parametrize("early", [0, 100])
def test_late_job_shows_the_traceback_of_its_own_task_and_error(client, page, early):
    fail_jobs(
        client,
        ("receipt", "OSError", [f"early{number}" for number in range(early)]),
        ("invoice", "OSError", [f"job{number}" for number in range(300)]),
        ("invoice", "KeyError", ["other"]),
        ("receipt", "OSError", ["last"]),
    )
    page.goto("/job?name=mail&id=job250")
    text = page.get_by_role("region", name="Last error").inner_text()
    assert ("# in the invoice" in text, "KeyError" in text) == (True, False)


def test_notice_ends_with_its_truth(client, page):
    queue = fail_jobs(client, ("invoice", "OSError", ["a"]))
    page.clock.install()
    page.goto("/queue?name=mail&done=pause")
    assert page.get_by_role("status").count() == 0
    press(page, "Pause")
    expect(page.get_by_role("status")).to_contain_text("paused")
    queue.resume()
    with page.expect_response(lambda response: "summary" in response.url):
        page.clock.fast_forward(2000)
    expect(page.get_by_text("The queue was paused")).to_be_hidden(timeout=20_000)
    for ends in (page.reload, lambda: page.clock.fast_forward(30_000)):
        page.goto("/queue?name=mail&ready=1")
        expect(page.get_by_text("Jobs made ready")).to_be_visible()
        ends()
        assert not page.get_by_text("Jobs made ready").is_visible()


def test_queue_opens_on_its_retrying_jobs_and_a_job_leads_back_to_its_search(client, page):
    fail_jobs(client, ("invoice", "OSError", ["a"]), ("receipt", "KeyError", ["b"]))
    page.goto("/queue?name=mail")
    jobs = page.get_by_role("region", name="Jobs").locator("article")
    assert jobs.count() == 2
    page.goto("/queue?name=mail&match=KeyError")
    jobs.get_by_role("link").click()
    page.get_by_role("link", name="Back to the search").click()
    expect(page.get_by_role("searchbox")).to_have_value("KeyError")
    expect(jobs).to_have_count(1)


@pytest.mark.parametrize(
    ("name", "key", "result"),
    [
        ("a:b", "cache:a%3Ab:user:42 ", "fresh"),
        ("", "cache:a%3Ab:user:42", "fresh"),
        ("cache:a%3Ab:user:42", "", "fresh"),
        ("products", "cache:a%3Ab:user:42", "fresh"),
        ("a:b", "cache:a%3Ab:user~0123456789abcdef", "its end is a hash"),
        ("", "likes:posts:42", "a like cache"),
    ],
)
def test_key_copied_from_hot_keys_is_explained(client, page, name, key, result):
    client.cache("a:b", ttl=600).set("user:42", 1)
    page.goto("/cache")
    page.get_by_label("Cache name").fill(name)
    page.get_by_label("Key").fill(key)
    press(page, "Explain")
    # Every page has a hidden banner with the word "refresh", so look for "fresh" in the badge.
    expect(page.locator(".explanation .badge" if result == "fresh" else "main")).to_contain_text(
        result
    )


@pytest.mark.parametrize(
    ("name", "key"),
    [("cache:users:v2", "7"), ("likes:count:v2", "7"), ("n", "likes:a:7"), ("n", "cache:users:7")],
)
def test_name_or_key_that_resembles_a_hot_key_stays_as_typed(client, page, name, key):
    client.cache("users", ttl=600).set("7", 1)
    client.cache(name, ttl=600).set(key, 1)
    page.goto("/cache")
    page.get_by_label("Cache name").fill(name)
    page.get_by_label("Key").fill(key)
    for button in ("Explain", "Invalidate"):
        press(page, button)
        assert page.get_by_label("Cache name").input_value() == name
        heading = page.get_by_role("region", name="Explanation").locator(".heading")
        assert heading.locator("code").inner_text() == key
        assert (heading.locator(".badge").inner_text() == "fresh") == (button == "Explain")
