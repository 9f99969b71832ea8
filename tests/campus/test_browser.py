"""The pages in Chromium, with and without JavaScript."""

from __future__ import annotations

import itertools
import re
import time
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Any

import pytest
from playwright.sync_api import Browser, Page, expect

from campus.running import Serve
from fencepost.campus.domain.activities import ScheduleCursor
from support.require import require
from support.servers.valkey import ServerProcess, find_binary

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from pathlib import Path

    from playwright.sync_api import Locator

pytestmark = pytest.mark.browser
expect.set_options(timeout=30_000)

TOMORROW = datetime.now(UTC) + timedelta(hours=20)
SEQUENCE = itertools.count()
PULSE_MS = 4_000
PHONE = {"width": 320, "height": 568}
DESKTOP = {"width": 1280, "height": 800}
# A click aborts a poll that is in flight, and htmx logs that as an error.
ABORTED_POLL = re.compile(r"htmx:(afterRequest|sendAbort), \[object HTMLDivElement\]")
REPORT_CSP = """
document.addEventListener("securitypolicyviolation", (event) =>
  console.error("CSP", event.violatedDirective, event.blockedURI));
"""


@pytest.fixture(scope="module")
def service(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Serve]:
    require("valkey", find_binary("valkey") is not None)
    process = Serve("--data", str(tmp_path_factory.mktemp("campus") / "data"))
    errors = ""
    try:
        yield process
    finally:
        errors = process.kill()
    assert "unexpected error" not in errors, errors


@dataclass
class Visitor:
    """A browser page and the errors that it has reported."""

    page: Page
    service: Serve
    faults: list[str] = field(default_factory=list)

    def sign_in(self, name: str) -> None:
        self.page.goto(self.service.url)
        self.page.get_by_label("Your name").fill(name)
        self.page.get_by_role("button", name="Sign in").click()
        expect(self.page.get_by_role("button", name="Sign out")).to_be_visible()
        # Until the script has loaded, submitting a form navigates.
        self.page.wait_for_load_state("load")

    def skip_to_next_poll(self) -> None:
        """Advance the page's clock to its next poll."""
        self.page.clock.fast_forward(PULSE_MS)

    def like_button(self, item: int) -> Locator:
        return self.page.locator(f"#heart-{item}")

    def wait_for_like(self, item: int, liked: bool | None, count: str) -> None:
        """Wait until the like button shows the given state and count."""
        pressed = {True: "true", False: "false"}
        if liked is None:
            expect(self.like_button(item)).to_have_attribute("data-state", "unknown")
        else:
            expect(self.like_button(item)).to_have_attribute("aria-pressed", pressed[liked])
        expect(self.like_button(item).locator(".count")).to_have_text(count)

    def assert_like(self, item: int, liked: bool, count: str) -> None:
        """Assert the like button's state and count, without waiting."""
        assert self.like_button(item).get_attribute("aria-pressed") == str(liked).lower()
        assert self.like_button(item).locator(".count").inner_text() == count


@pytest.fixture
def visit(browser: Browser, service: Serve) -> Callable[..., Any]:
    """``with visit(options of a browser context) as visitor``; a fault in the page fails the test.

    With ``clock`` the test can move the page's clock on.
    """

    @contextmanager
    def visit(
        *, allow_errors: bool = False, clock: bool = False, **options: Any
    ) -> Iterator[Visitor]:
        context = browser.new_context(**options)
        if clock:
            context.clock.install()  # It runs normally until a test advances it.
        context.add_init_script(REPORT_CSP)
        visitor = Visitor(context.new_page(), service)
        visitor.page.on(
            "console",
            lambda message: (
                visitor.faults.append(message.text)
                if message.type == "error" and not ABORTED_POLL.match(message.text)
                else None
            ),
        )
        visitor.page.on("pageerror", lambda error: visitor.faults.append(str(error)))
        try:
            yield visitor
            assert allow_errors or visitor.faults == []
        finally:
            context.close()

    return visit


@pytest.fixture
def item(service: Serve) -> int:
    """A new activity, at the top of the board."""
    return make(service, "Tea on the roof")


def make(service: Serve, title: str) -> int:
    """Create an activity that starts before all earlier ones, so it leads the board."""
    starts_at = (TOMORROW - timedelta(seconds=next(SEQUENCE))).isoformat()
    new = {"title": title, "place": "Roof", "starts_at": starts_at, "capacity": 9}
    with service.client() as client:
        return int(client.post("/api/activities", json=new).json()["id"])


def in_api(service: Serve, item: int, user: str) -> tuple[bool, int]:
    with service.client() as client:
        shown = client.get(f"/api/activities/{item}", params={"user": user}).json()
    return shown["liked"], shown["like_count"]


@pytest.mark.parametrize(
    ("script", "rounds"),
    [(True, 5), (False, 2), pytest.param(True, 25, marks=pytest.mark.variant)],
    ids=["script", "no-script", "script-25"],
)
def test_last_unlike_survives_reloads(
    visit: Callable[..., Any], item: int, service: Serve, script: bool, rounds: int
) -> None:
    with visit(java_script_enabled=script) as visitor:
        visitor.sign_in(f"ada {script}")
        visitor.wait_for_like(item, False, "0")
        for _ in range(rounds):
            visitor.like_button(item).click()
            visitor.wait_for_like(item, True, "1")
            visitor.page.reload()
            visitor.assert_like(item, True, "1")
            visitor.like_button(item).click()
            visitor.wait_for_like(item, False, "0")
            for _ in range(2):
                visitor.page.reload()
                visitor.assert_like(item, False, "0")
        assert in_api(service, item, f"ada {script}") == (False, 0)


def test_like_from_elsewhere_appears_without_a_reload(
    visit: Callable[..., Any], item: int, service: Serve
) -> None:
    with visit(clock=True) as visitor, service.client() as client:
        visitor.sign_in("ada")
        visitor.wait_for_like(item, False, "0")
        client.put(f"/api/activities/{item}/likes/bob")
        visitor.skip_to_next_poll()
        visitor.wait_for_like(item, False, "1")
        client.put(f"/api/activities/{item}/likes/ada")
        visitor.skip_to_next_poll()
        visitor.wait_for_like(item, True, "2")
        client.delete(f"/api/activities/{item}/likes/ada")
        visitor.skip_to_next_poll()
        visitor.wait_for_like(item, False, "1")


def test_sign_out_reaches_every_tab(visit: Callable[..., Any], item: int) -> None:
    with visit(clock=True) as visitor:
        visitor.sign_in("ada")
        visitor.like_button(item).click()
        visitor.wait_for_like(item, True, "1")
        other = visitor.page.context.new_page()
        other.goto(visitor.service.url)
        other.get_by_role("button", name="Sign out").click()
        expect(other.get_by_text("Signed out.")).to_be_visible()
        visitor.skip_to_next_poll()
        expect(visitor.page.get_by_label("Your name")).to_be_visible()
        visitor.wait_for_like(item, False, "1")


def test_rapid_clicks_converge_on_the_server_state(visit: Callable[..., Any], item: int) -> None:
    with visit() as visitor:
        visitor.sign_in("ada")
        for _ in range(3):
            for _ in range(4):
                visitor.like_button(item).dblclick(no_wait_after=True)
            visitor.like_button(item).evaluate(
                "heart => { for (let n = 0; n < 7; n++) heart.click() }"
            )
            expect(visitor.page.locator(".htmx-request")).to_have_count(0)
            agree(visitor, item, "ada")


def test_reload_during_a_click_converges_on_the_server_state(
    visit: Callable[..., Any], item: int
) -> None:
    with visit(allow_errors=True) as visitor:
        visitor.sign_in("ada")
        for _ in range(5):
            visitor.like_button(item).evaluate("heart => heart.click()")
            visitor.page.reload()
            expect(visitor.like_button(item)).to_have_attribute("aria-pressed", re.compile("."))
        agree(visitor, item, "ada")


def agree(visitor: Visitor, item: int, user: str) -> None:
    """Wait until the page shows what the server has."""
    heart = visitor.like_button(item)
    deadline = time.monotonic() + 30
    while True:
        pressed, count = heart.get_attribute("aria-pressed"), heart.locator(".count").inner_text()
        liked, likes = in_api(visitor.service, item, user)
        if (pressed, count) == (str(liked).lower(), str(likes)):
            return
        assert time.monotonic() < deadline, f"{pressed} {count} in the page, {liked} {likes} in API"


def test_like_button_works_by_keyboard_and_keeps_focus(
    visit: Callable[..., Any], item: int
) -> None:
    with visit() as visitor:
        visitor.sign_in("ada")
        visitor.like_button(item).focus()
        for liked, count in ((True, "1"), (False, "0"), (True, "1")):
            visitor.page.keyboard.press("Enter")
            visitor.wait_for_like(item, liked, count)
            expect(visitor.like_button(item)).to_be_focused()


def test_like_state_is_unknown_while_offline(visit: Callable[..., Any], item: int) -> None:
    with visit(allow_errors=True) as visitor:
        visitor.sign_in("ada")
        visitor.wait_for_like(item, False, "0")
        visitor.page.context.set_offline(True)
        visitor.like_button(item).click()
        visitor.wait_for_like(item, None, "?")
        expect(visitor.page.locator("#offline")).to_be_visible()
        visitor.page.context.set_offline(False)
        visitor.wait_for_like(item, False, "0")
        expect(visitor.page.locator("#offline")).to_be_hidden()


def test_error_notice_is_visible_after_scrolling(visit: Callable[..., Any], service: Serve) -> None:
    for number in range(10):
        make(service, f"Walk {number}")
    with visit(allow_errors=True) as visitor:
        visitor.sign_in("ada")
        visitor.page.locator(".card [name=csrf]").last.evaluate("field => field.value = 'expired'")
        visitor.page.locator(".heart").last.click()
        expect(visitor.page.locator("#notice .warning")).to_contain_text("The form has expired")
        expect(visitor.page.locator("#notice .warning")).to_be_in_viewport()
        expect(visitor.page.locator("h1")).not_to_be_in_viewport()


def test_outage_notice_disappears_after_recovery(visit: Callable[..., Any], tmp_path: Path) -> None:
    with ServerProcess() as server:
        service = Serve("--data", str(tmp_path / "data"), env={"FENCEPOST_URL": server.url})
        try:
            with visit(clock=True) as visitor:
                visitor.service = service
                visitor.sign_in("ada")
                server.pause()
                visitor.page.reload()
                visitor.wait_for_like(12, None, "?")
                expect(visitor.page.get_by_text("can’t be shown right now")).to_be_visible()
                server.resume()
                visitor.skip_to_next_poll()
                visitor.wait_for_like(12, False, "0")
                expect(visitor.page.get_by_text("can’t be shown right now")).to_have_count(0)
        finally:
            service.kill()


def test_load_more_adds_cards_with_working_buttons(
    visit: Callable[..., Any], service: Serve
) -> None:
    with visit(clock=True) as visitor:
        visitor.sign_in("ada")
        expect(visitor.like_button(1)).to_have_count(0)
        while visitor.like_button(1).count() == 0:
            shown = visitor.page.locator(".card").count()
            visitor.page.get_by_text("Load more").click()
            expect(visitor.page.locator(".card").nth(shown).locator("h2 a")).to_be_focused()
        visitor.like_button(1).click()
        visitor.wait_for_like(1, True, "1")
        with service.client() as client:
            client.put("/api/activities/1/likes/bob")
        visitor.skip_to_next_poll()
        visitor.wait_for_like(1, True, "2")
        cards = visitor.page.locator(".card")
        ids = cards.evaluate_all("all => all.map(each => each.id)")
        assert len(ids) == len(set(ids))


def test_activity_can_be_added(visit: Callable[..., Any]) -> None:
    with visit() as visitor:
        visitor.sign_in("ada")
        page = visitor.page
        page.get_by_label("What").fill("<i>Soup</i> & song")
        page.get_by_label("Where").fill("Kitchen")
        page.get_by_label("When").fill("2026-06-01T18:00")
        page.get_by_label("Seats available").fill("many")
        page.get_by_role("button", name="Add activity").click()
        expect(page.get_by_text("must be an integer")).to_be_visible()
        visitor.faults.clear()  # The browser logs the 422 response as an error.
        page.get_by_label("Seats available").fill("12")
        page.get_by_role("button", name="Add activity").click()
        expect(page.get_by_role("heading", name="<i>Soup</i> & song")).to_be_visible()


@pytest.mark.parametrize("script", [True, False], ids=["script", "no-script"])
def test_deleted_activity_leaves_every_open_page(
    visit: Callable[..., Any], item: int, service: Serve, script: bool
) -> None:
    with (
        visit(java_script_enabled=script) as visitor,
        visit(clock=True) as other,
        service.client() as client,
    ):
        client.put(f"/api/activities/{item}/likes/ada")
        for person in (visitor, other):
            person.sign_in("ada")
            person.wait_for_like(item, True, "1")
        page = visitor.page
        page.locator(f"#activity-{item}").get_by_role("link", name="Delete").click()
        expect(page.get_by_role("heading", name="Delete this activity?")).to_be_visible()
        page.get_by_role("link", name="Cancel").click()
        visitor.wait_for_like(item, True, "1")
        page.locator(f"#activity-{item}").get_by_role("link", name="Delete").click()
        page.get_by_role("button", name="Delete").click()
        expect(page.get_by_text("The activity was deleted")).to_be_visible()
        expect(visitor.like_button(item)).to_have_count(0)
        other.skip_to_next_poll()
        expect(other.like_button(item)).to_have_count(0)
        assert client.get(f"/api/activities/{item}").status_code == 404


@pytest.mark.parametrize("script", [True, False], ids=["script", "no-script"])
def test_edited_activity_keeps_its_likes(
    visit: Callable[..., Any], item: int, service: Serve, script: bool
) -> None:
    with visit(java_script_enabled=script) as visitor, service.client() as client:
        client.put(f"/api/activities/{item}/likes/ada")
        visitor.sign_in("ada")
        page = visitor.page
        page.locator(f"#activity-{item}").get_by_role("link", name="Edit").click()
        expect(page.get_by_role("heading", name="Edit this activity")).to_be_visible()
        expect(page.get_by_label("What")).to_have_value("Tea on the roof")
        page.get_by_role("link", name="Cancel").click()
        expect(page.get_by_role("heading", name="Tea on the roof").first).to_be_visible()
        page.locator(f"#activity-{item}").get_by_role("link", name="Edit").click()
        page.get_by_label("What").fill("")
        page.get_by_label("Where").fill("<b>Cellar</b>")
        page.get_by_role("button", name="Save").click()
        expect(page.get_by_text("Must not be empty")).to_be_visible()
        expect(page.get_by_label("Where")).to_have_value("<b>Cellar</b>")
        visitor.faults.clear()  # The browser logs the 422 response as an error.
        page.get_by_label("What").fill("Tea in the cellar")
        page.get_by_role("button", name="Save").click()
        expect(page.get_by_text("Your changes were saved.")).to_be_visible()
        card = page.locator(f"#activity-{item}")
        expect(card.get_by_role("heading")).to_have_text("Tea in the cellar")
        expect(card.locator(".place")).to_have_text("<b>Cellar</b>")
        visitor.wait_for_like(item, True, "1")
        visitor.like_button(item).click()
        visitor.wait_for_like(item, False, "0")
        page.reload()
        expect(card.get_by_role("heading")).to_have_text("Tea in the cellar")
        assert client.get(f"/api/activities/{item}").json()["place"] == "<b>Cellar</b>"


def test_my_likes_lists_and_paginates(visit: Callable[..., Any], service: Serve) -> None:
    with visit() as visitor, service.client() as client:
        items = [make(service, f"Walk {number}") for number in range(13)]
        for item in items:
            client.put(f"/api/activities/{item}/likes/grace?durability=committed")
        page = visitor.page
        visitor.sign_in("grace")
        page.get_by_role("link", name="My likes").click()
        expect(page.get_by_role("heading", name="My likes")).to_be_visible()
        expect(page.locator(".card")).to_have_count(10)
        page.get_by_text("Load more").click()
        expect(page.locator(".card")).to_have_count(13)
        shown = page.locator(".card").evaluate_all("all => all.map(each => each.id)")
        assert shown == [f"activity-{item}" for item in reversed(items)]
        visitor.like_button(items[0]).click()
        visitor.wait_for_like(items[0], False, "0")  # The card stays, so a mistake can be undone.
        page.reload()
        expect(visitor.like_button(items[-1])).to_have_attribute("aria-pressed", "true")
        expect(page.locator(".card")).to_have_count(12)  # The reload keeps the reader's place.


def make_upcoming(service: Serve, capacity: int = 9) -> int:
    """An activity that has not begun."""
    new = {"title": "Tea on the roof", "place": "Roof", "starts_at": "2199-05-01T16:00Z"}
    with service.client() as client:
        created = client.post("/api/activities", json={**new, "capacity": capacity})
    return int(created.json()["id"])


@pytest.mark.parametrize("script", [True, False], ids=["script", "no-script"])
def test_seat_and_reminder_work_by_keyboard(
    visit: Callable[..., Any], service: Serve, script: bool
) -> None:
    item = make_upcoming(service)
    with visit(java_script_enabled=script) as visitor, service.client() as client:
        visitor.sign_in(f"joan {script}")
        page = visitor.page

        def press(name: str, message: str) -> None:
            page.get_by_role("button", name=name, exact=True).focus()
            page.keyboard.press("Enter")
            expect(page.get_by_role("status")).to_have_text(message)

        start = datetime.fromisoformat(client.get(f"/api/activities/{item}").json()["starts_at"])
        page.goto(f"{service.url}/?after={ScheduleCursor(datetime.now(UTC)).at(item, start, None)}")
        page.locator(f"#activity-{item}").get_by_role("link", name="Book a seat").click()
        press("Hold a seat", "The seat is held for you. Confirm it before the hold expires.")
        expect(page.get_by_text("8 of 9 are free, 1 on hold.")).to_be_visible()
        press("Confirm seat", "The seat is yours.")
        page.get_by_label("Remind me").focus()
        page.keyboard.type("A week")
        page.get_by_label("At", exact=True).fill("07:30")
        press("Remind me", "You will be reminded.")
        expect(page.get_by_text("You will be reminded on Wed 24 Apr, 07:30")).to_be_visible()
        page.get_by_role("link", name="My seats").click()
        card = page.locator(f"#activity-{item}")
        expect(card.locator(".mine")).to_contain_text("You have a seat")
        expect(card.locator(".mine")).to_contain_text("Reminder Wed 24 Apr, 07:30")
        card.get_by_role("link", name="Change").click()
        press("Cancel the reminder", "You will not be reminded.")
        page.get_by_role("button", name="Cancel seat").press("Enter")
        expect(page.get_by_role("link", name="Keep my seat")).to_be_focused()
        press("Yes, cancel it", "The seat is free again.")
        page.get_by_role("link", name="Back to my seats").click()
        expect(page.get_by_text("Nothing yet.")).to_be_visible()
        assert client.get(f"/api/activities/{item}/seats").json()["free"] == 9


def test_impossible_reminder_is_reported_at_its_field(
    visit: Callable[..., Any], service: Serve
) -> None:
    item = make_upcoming(service)
    with visit() as visitor:
        visitor.sign_in("joan")
        page = visitor.page
        page.goto(f"{service.url}/activities/{item}/seat")
        page.get_by_label("Remind me").select_option("On the day")
        page.get_by_label("At", exact=True).fill("23:59")
        page.get_by_role("button", name="Remind me").click()
        expect(page.get_by_text("The activity starts before then")).to_be_visible()
        expect(page.get_by_label("At", exact=True)).to_be_focused()
        expect(page.get_by_label("At", exact=True)).to_have_value("23:59")
        expect(page.get_by_label("Remind me")).to_have_value("0")
        visitor.faults.clear()  # The browser logs the 422 response as an error.


def test_page_reports_an_expired_hold(visit: Callable[..., Any], tmp_path: Path) -> None:
    service = Serve("--data", str(tmp_path / "data"), "--hold", "2")
    try:
        item = make_upcoming(service, capacity=1)
        with visit() as visitor:
            visitor.service = service
            visitor.sign_in("joan")
            visitor.page.goto(f"{service.url}/activities/{item}/seat")
            visitor.page.get_by_role("button", name="Hold a seat").click()
            released = visitor.page.get_by_text("the seat was released")
            expect(released).to_be_visible(timeout=60_000)
            expect(visitor.page.get_by_role("button", name="Hold a seat")).to_be_enabled()
    finally:
        service.kill()


def test_countdown_does_not_shift_the_layout(visit: Callable[..., Any], service: Serve) -> None:
    item = make_upcoming(service)
    with visit(clock=True) as visitor:
        visitor.sign_in("joan")
        page = visitor.page
        page.goto(f"{service.url}/activities/{item}/seat")
        page.get_by_role("button", name="Hold a seat").click()
        left = page.get_by_role("timer")
        boxes = "all => all.map(each => JSON.stringify(each.getBoundingClientRect()))"
        seen, before = left.inner_text(), page.locator("main *").evaluate_all(boxes)
        page.clock.fast_forward(95_000)
        expect(left).not_to_have_text(seen)
        assert page.locator("main *").evaluate_all(boxes) == before
        # The browser's clock is ahead of the server's, so the page must not report an expiry.
        page.clock.fast_forward(600_000)
        expect(left).to_have_text(re.compile("0[89]:"))
        expect(page.get_by_role("status")).not_to_contain_text("expired")
        expect(page.get_by_role("button", name="Confirm seat")).to_be_visible()


@pytest.mark.parametrize("scheme", ["light", "dark"])
def test_phone_layout_needs_no_horizontal_scrolling(
    visit: Callable[..., Any], service: Serve, scheme: str
) -> None:
    item = make(service, "W" * 200)
    make(service, "Ein sehr langer Titel mit vielen Wörtern " * 4)
    with visit(viewport=PHONE, color_scheme=scheme, has_touch=True) as visitor:
        visitor.page.goto(visitor.service.url)
        assert overflow(visitor.page) == 0
        visitor.sign_in("W" * 64)
        visitor.like_button(item).click()
        visitor.wait_for_like(item, True, "1")
        seat = f"/activities/{make_upcoming(service)}/seat"
        visitor.page.goto(visitor.service.url + seat)
        visitor.page.get_by_role("button", name="Hold a seat").click()
        forms = (f"/activities/{item}/edit", f"/activities/{item}/delete")
        for path in ("/", "/likes", "/seats", f"/activities/{item}", seat, *forms):
            visitor.page.goto(visitor.service.url + path)
            assert overflow(visitor.page) == 0
            targets = visitor.page.locator("button:visible, a:visible, input:visible")
            for box in targets.evaluate_all("all => all.map(each => each.getBoundingClientRect())"):
                assert box["height"] >= 44
                assert box["width"] >= 44


def overflow(page: Page) -> int:
    """How many pixels the page is wider than its window."""
    return int(page.evaluate("document.documentElement.scrollWidth - window.innerWidth"))


def test_fixture_detects_page_errors_and_overflow(visit: Callable[..., Any]) -> None:
    with visit(allow_errors=True) as visitor:
        visitor.page.goto(visitor.service.url)
        assert visitor.faults == []
        visitor.page.evaluate("document.body.setAttribute('style', 'color: red')")
        visitor.page.evaluate("setTimeout(() => { throw new Error('thrown') })")
        visitor.page.evaluate("new Promise(done => setTimeout(done))")
        assert any(fault.startswith("CSP style-src") for fault in visitor.faults)
        assert any("thrown" in fault for fault in visitor.faults)
        wide = "document.body.insertAdjacentHTML('beforeend', '<pre>' + 'W'.repeat(2000))"
        visitor.page.evaluate(wide)
        assert overflow(visitor.page) > 0


def test_hot_page_refreshes_itself(visit: Callable[..., Any]) -> None:
    with visit() as visitor:
        page = visitor.page
        page.goto(f"{visitor.service.url}/hot")
        expect(page.get_by_role("heading", name="Hot keys")).to_be_visible()
        page.evaluate("document.getElementById('hot').dataset.old = 'yes'")
        expect(page.locator("#hot[data-old]")).to_have_count(0)
        expect(page.locator("#hot")).to_have_count(1)


def test_openid_connect_sign_in_shows_only_own_edit_links(visit, serve, provider) -> None:
    service = serve(
        *("--oidc-issuer", provider.url, "--oidc-client-id", provider.client_id),
        FENCEPOST_OIDC_CLIENT_SECRET=provider.client_secret,
    )
    provider.claims = {"sub": "1", "name": "<b>Ada</b>"}
    with visit() as visitor:
        page = visitor.page
        page.goto(service.url.replace("127.0.0.1", "localhost"))  # The provider is another site.
        page.get_by_role("link", name="Sign in").click()
        expect(page.get_by_text("<b>Ada</b>")).to_be_visible()
        expect(page.get_by_role("link", name="Edit")).to_have_count(0)
        fields = {
            "What": "Tea",
            "Where": "Roof",
            "When": "2150-06-01T18:00",
            "Seats available": "3",
        }
        for label, value in fields.items():
            page.get_by_label(label).fill(value)
        page.get_by_role("button", name="Add activity").click()
        expect(page.get_by_role("link", name="Edit Tea")).to_be_visible()
        page.get_by_role("button", name="Sign out").click()
        expect(page.locator(".card")).to_have_count(0)


def test_phone_reaches_the_new_activity_form_from_the_top(visit) -> None:
    with visit(viewport=PHONE) as visitor:
        visitor.sign_in("ada")
        link = visitor.page.get_by_role("link", name="Add an activity")
        expect(link).to_be_in_viewport()
        expect(visitor.page.get_by_label("What")).not_to_be_in_viewport()
        link.click()
        expect(visitor.page.get_by_label("What")).to_be_in_viewport()


def test_search_edit_and_change_notice_on_a_phone(visit, service: Serve) -> None:
    item = make(service, "Kite building")
    with service.client() as client:
        client.put(f"/api/activities/{item}/seats/kim").raise_for_status()
    with visit(viewport=PHONE) as visitor:
        visitor.sign_in("kim")
        page = visitor.page
        page.get_by_role("searchbox").fill("kite")
        page.get_by_role("button", name="Search").click()
        page.wait_for_url("**/?q=kite")
        page.get_by_role("link", name="Edit Kite building").click()
        expect(page.get_by_role("button", name="Save")).to_be_visible()
        page.wait_for_load_state("load")
        page.get_by_label("Where").fill("W" * 200)
        page.get_by_label("Description").press_sequentially("Fee: ")
        page.keyboard.insert_text("W" * 1015)
        message = page.get_by_label("Description").evaluate("field => field.validationMessage")
        assert message == "Must have at most 1000 characters, got 1020."
        page.get_by_label("Description").fill("Bring <string>\n" + "W" * 900)
        page.get_by_role("button", name="Save").click()
        expect(page.locator(".card")).to_contain_text("Bring <string>")
        expect(page.locator(".changed")).to_contain_text("The place of Kite building")
        page.wait_for_load_state("load")
        assert overflow(page) == 0
        expect(page.get_by_text("W" * 900)).to_be_hidden()
        page.get_by_text("Full description").click()
        expect(page.get_by_text("W" * 900)).to_be_visible()
        assert overflow(page) == 0
        page.get_by_role("button", name="Dismiss").click()
        expect(page.locator(".changed")).to_have_count(0)
        expect(page.get_by_role("searchbox")).to_have_value("kite")


@pytest.mark.parametrize("script", [True, False], ids=["script", "no-script"])
def test_heart_before_sign_in_shows_the_reason_and_returns_on_a_phone(visit, script) -> None:
    with visit(viewport=PHONE, java_script_enabled=script, reduced_motion="reduce") as visitor:
        page = visitor.page
        page.goto(visitor.service.url)
        heart = page.locator("#" + page.locator(".heart").last.get_attribute("id"))
        expect(heart).not_to_be_in_viewport()
        heart.click()
        expect(page.get_by_label("Your name")).to_be_in_viewport()
        page.wait_for_load_state("load")
        expect(page.get_by_role("heading", level=1)).not_to_be_in_viewport()
        expect(page.get_by_text("Sign in to like an activity.")).to_be_in_viewport(ratio=1)
        page.get_by_label("Your name").fill(f"returning {script}")
        page.get_by_role("button", name="Sign in").click()
        expect(page.get_by_role("button", name="Sign out")).to_be_attached()
        expect(heart).to_be_in_viewport()
        expect(heart).to_be_focused()
        note = page.locator(".card").filter(has=heart).get_by_text("Your like isn’t saved yet")
        expect(note).to_be_in_viewport()
        expect(page.locator(".unsent:visible")).to_have_count(1)
        heart.click()
        expect(heart).to_have_attribute("aria-pressed", "true")
        expect(note).to_have_count(0)


def test_date_without_a_time_stays_in_the_form(visit) -> None:
    with visit(locale="en-US", allow_errors=True) as visitor:
        page = visitor.page
        page.goto(visitor.service.url)
        when = page.get_by_label("When")
        when.press_sequentially("06012150")
        page.get_by_role("button", name="Add activity").click()
        expect(when).to_be_focused()
        assert when.evaluate("field => field.validity.badInput && field.validationMessage")
        # Control: without the browser's check, the server receives no date.
        when.evaluate("field => field.form.noValidate = true")
        page.get_by_role("button", name="Add activity").click()
        expect(page.locator("#h-starts_at")).to_have_text("Must not be empty.")


def tab_to(page: Page, target: Locator) -> None:
    page.wait_for_load_state("load")
    for _ in range(30):
        page.keyboard.press("Tab")
        if target.and_(page.locator(":focus")).count():
            return
    pytest.fail(f"the Tab key does not reach {target}")


@pytest.mark.parametrize("script", [True, False], ids=["script", "no-script"])
def test_activity_page_works_by_keyboard_on_a_phone(visit, service, item, script) -> None:
    address = "https://example.org/" + "w" * 300
    with service.client() as client:
        client.patch(f"/api/activities/{item}", json={"description": address}).raise_for_status()
    with visit(viewport=PHONE, java_script_enabled=script, reduced_motion="reduce") as visitor:
        page = visitor.page
        page.goto(service.url)
        tab_to(page, page.locator(f"#activity-{item} h2 a"))
        page.keyboard.press("Enter")
        expect(page).to_have_title("Tea on the roof · campus")
        tab_to(page, page.get_by_role("link", name=address))
        assert overflow(page) == 0
        tab_to(page, page.get_by_label("Your name"))
        page.keyboard.type("noor\n")
        expect(page.get_by_text("You are signed in.")).to_be_visible()
        for liked, count in ((True, "1"), (False, "0")):
            tab_to(page, visitor.like_button(item))
            page.keyboard.press("Enter")
            visitor.wait_for_like(item, liked, count)
            page.reload()
            visitor.assert_like(item, liked, count)
        tab_to(page, page.get_by_role("link", name="Edit"))
        page.keyboard.press("Enter")
        page.get_by_label("Until").fill("2150-06-01T18:00")
        page.get_by_role("button", name="Save").press("Enter")
        expect(page.locator(".facts")).to_contain_text("to Mon 1 Jun 2150, 18:00")
        expect(page.get_by_role("heading", name="Tea on the roof", level=1)).to_be_in_viewport()


def test_heart_that_a_poll_has_replaced_stays_on_the_activity_page(visit, service, item) -> None:
    with visit(clock=True) as visitor, service.client() as client:
        visitor.page.goto(f"{service.url}/activities/{item}")
        client.put(f"/api/activities/{item}/likes/bob")
        visitor.skip_to_next_poll()
        visitor.wait_for_like(item, False, "1")
        visitor.like_button(item).click()
        expect(visitor.page.get_by_text("Sign in to like an activity.")).to_be_visible()
        expect(visitor.page).to_have_title("Tea on the roof · campus")


def test_heart_leads_to_sign_in_for_a_guest_and_after_the_session(visit, serve) -> None:
    token = "a-long-enough-token"
    url = serve(FENCEPOST_PUBLIC="1", FENCEPOST_TOKEN=token).url
    with visit(viewport=PHONE, reduced_motion="reduce", clock=True, allow_errors=True) as visitor:
        page = visitor.page
        page.goto(f"{url}/activities/12")
        assert (overflow(page), page.context.cookies()) == (0, [])
        for name, count, note in (
            ("noor", "1", "isn’t saved yet"),
            ("omar", "2", "was not removed"),
        ):
            visitor.like_button(12).click()
            page.get_by_label("Your name").fill(name)
            page.get_by_label("Access token").fill(token)
            page.get_by_role("button", name="Sign in").click()
            page.wait_for_url(f"{url}/activities/12#activity-12")
            expect(page.get_by_text(f"Your like {note}")).to_be_in_viewport()
            expect(visitor.like_button(12)).to_be_focused()
            page.keyboard.press("Enter")
            visitor.wait_for_like(12, True, count)
            page.context.clear_cookies()


def test_end_follows_the_start_until_it_is_edited(visit, service, item) -> None:
    times = {"starts_at": "2150-05-15T12:00:00Z", "ends_at": "2150-05-18T12:00:00Z"}
    with visit() as visitor, service.client() as client:
        client.patch(f"/api/activities/{item}", json=times).raise_for_status()
        visitor.sign_in("mover")
        page = visitor.page
        page.goto(f"{service.url}/activities/{item}/edit")
        start = page.get_by_label("When")
        end = page.get_by_label("Until")
        start.fill("2150-05-22T10:00")
        page.goto(f"{service.url}/seats")
        page.go_back()  # The browser restores both fields.
        start.fill("")
        start.fill("2150-05-08T10:00")
        expect(end).to_have_value("2150-05-11T10:00")
        page.get_by_role("button", name="Save").click()
        expect(page.get_by_text("Your changes were saved.")).to_be_visible()
        for typed in ("2150-05-30T09:00", ""):
            page.goto(f"{service.url}/activities/{item}/edit")
            expect(end).to_have_value("2150-05-11T10:00")
            end.fill(typed)
            start.fill("2150-05-22T10:00")
            expect(end).to_have_value(typed)
            page.get_by_role("link", name="Cancel").click()  # This discards the draft.


# -- an action changes only what the page showed


def centre(target: Locator) -> tuple[float, float]:
    target.scroll_into_view_if_needed()
    box = target.bounding_box()
    return box["x"] + box["width"] / 2, box["y"] + box["height"] / 2


@pytest.mark.parametrize("viewport", [DESKTOP, PHONE], ids=["desktop", "phone"])
def test_second_click_never_cancels_a_seat_or_a_reminder(visit, service, viewport) -> None:
    item = make_upcoming(service)
    with visit(viewport=viewport, reduced_motion="reduce") as visitor, service.client() as client:
        client.patch(f"/api/activities/{item}", json={"description": "Long. " * 160})
        visitor.sign_in("ivy")
        page = visitor.page
        page.goto(f"{service.url}/activities/{item}/seat")
        page.get_by_role("button", name="Hold a seat").click()
        expect(page.get_by_role("button", name="Confirm seat")).to_be_in_viewport(ratio=1)
        for first, then in (
            ("Remind me", "Cancel the reminder"),
            ("Confirm seat", "Cancel seat"),
            ("Cancel seat", "Yes, cancel it"),
        ):
            button = page.get_by_role("button", name=first, exact=True)
            before = button.bounding_box()
            with page.expect_navigation():
                button.click()
            after = page.get_by_role("button", name=then).bounding_box()
            left, right = sorted((before, after), key=lambda box: box["x"])
            assert left["x"] + left["width"] < right["x"], first  # At any scroll position.
        assert client.get(f"/api/activities/{item}/seats").json()["taken"] == 1


def test_second_click_does_not_dismiss_the_next_notice(visit, service) -> None:
    with visit() as visitor, service.client() as client:
        for item in (make_upcoming(service), make_upcoming(service)):
            client.put(f"/api/activities/{item}/seats/dora")
            client.delete(f"/api/activities/{item}")
        visitor.sign_in("dora")
        page = visitor.page
        page.goto(f"{service.url}/seats")
        page.get_by_text("Notices: 2 cancellations").click()
        point = centre(page.get_by_role("button", name="Dismiss").first)
        page.mouse.click(*point)
        expect(page.locator(".cancelled")).to_have_count(1)
        assert page.evaluate("at => document.elementFromPoint(...at).innerText", list(point)) == (
            "Dismissed."
        )
        page.reload()
        expect(page.locator(".cancelled")).to_have_count(1)


def test_poll_moves_no_focus_and_drops_no_click(visit, service, item) -> None:
    with visit(clock=True) as visitor, service.client() as client:
        visitor.sign_in("ada")
        page, heart = visitor.page, visitor.like_button(item)

        def poll(count: int, *, liked: bool = True) -> None:
            client.put(f"/api/activities/{item}/likes/other{count}")
            visitor.skip_to_next_poll()
            visitor.wait_for_like(item, liked, str(count))

        page.mouse.move(*centre(heart))
        page.mouse.down()
        poll(1, liked=False)
        page.mouse.up()
        visitor.wait_for_like(item, True, "2")
        poll(3)
        expect(heart).to_be_focused()
        page.get_by_role("heading", level=1).click()
        poll(4)
        expect(page.locator(":focus")).to_have_count(0)


# -- a click or a text is never dropped


@pytest.mark.parametrize("reloads", [False, True], ids=["waits", "reloads"])
def test_last_click_on_each_heart_wins_before_any_reply(visit, service, item, reloads) -> None:
    other = make(service, "Toast")
    with visit(allow_errors=reloads) as visitor:
        visitor.sign_in("ada")
        page, held = visitor.page, []
        page.route("**/pulse*", lambda route: route.fulfill(status=204))
        # The server gets these two requests, and their replies are held back.
        page.route("**/like", lambda route: held.append((route, route.fetch())), times=2)
        visitor.like_button(item).dblclick()
        visitor.like_button(other).click()
        while len(held) < 2:
            page.wait_for_timeout(10)
        assert in_api(service, item, "ada") == in_api(service, other, "ada") == (True, 1)
        if reloads:
            page.reload()
        else:
            for route, response in held:
                route.fulfill(response=response)
        expect(page.locator("[data-wanted]")).to_have_count(0)
        visitor.wait_for_like(item, False, "0")
        visitor.wait_for_like(other, True, "1")
        assert in_api(service, item, "ada") == (False, 0)


def write_activity(page: Page, title: str) -> None:
    page.wait_for_load_state("load")
    fields = {"What": title, "Where": "Roof", "When": "2150-06-01T18:00", "Seats available": "3"}
    for label, value in fields.items():
        page.get_by_label(label).fill(value)


def test_draft_lasts_until_it_is_posted_or_its_author_signs_out(visit, service) -> None:
    with visit(clock=True) as visitor, service.client() as client:
        page, other = visitor.page, Visitor(visitor.page.context.new_page(), service)
        title = page.get_by_label("What")
        page.goto(service.url)
        write_activity(page, "Origami")
        page.get_by_role("searchbox").fill("tea")
        with page.expect_navigation():
            page.get_by_role("button", name="Search").click()
        expect(title).to_have_value("Origami")
        other.sign_in("olga")
        page.bring_to_front()
        visitor.skip_to_next_poll()
        expect(page.get_by_role("button", name="Sign out")).to_be_visible()
        expect(title).to_have_value("Origami")
        page.get_by_role("button", name="Add activity").click()
        expect(page.get_by_text("Your activity is on the board.")).to_be_visible()
        page.wait_for_load_state("load")
        expect(title).to_have_value("")
        page.go_back()
        expect(title).to_have_value("")
        write_activity(page, "Origami")
        with page.expect_navigation():
            page.get_by_role("button", name="Add activity").click()
        titles = [each["title"] for each in client.get("/api/activities").json()["items"]]
        assert titles.count("Origami") == 1

        write_activity(page, "Private")
        other.page.get_by_role("button", name="Sign out").click()
        expect(title).to_have_value("")
        page.reload()
        expect(title).to_have_value("")
        write_activity(page, "Knots")
        visitor.sign_in("olga")
        expect(title).to_have_value("Knots")
        page.get_by_role("button", name="Discard draft").click()
        page.reload()
        expect(title).to_have_value("")


def test_rejected_form_is_not_sent_again_for_the_next_person(visit, service) -> None:
    with visit(clock=True, allow_errors=True) as visitor:
        page, other = visitor.page, Visitor(visitor.page.context.new_page(), service)
        visitor.sign_in("ada")
        write_activity(page, "Private")
        page.get_by_label("Where").clear()
        with page.expect_navigation():
            page.get_by_role("button", name="Add activity").click()
        assert page.reload().request.method == "GET"
        expect(page.get_by_label("What")).to_have_value("Private")
        other.page.context.clear_cookies()
        other.sign_in("bob")
        page.bring_to_front()
        visitor.skip_to_next_poll()
        expect(page.locator(".who")).to_contain_text("bob")
        page.wait_for_load_state("load")
        expect(page.get_by_label("What")).to_have_value("")


@pytest.mark.parametrize("script", [True, False], ids=["script", "no-script"])
def test_form_that_cannot_be_saved_keeps_its_text(visit, service, item, script) -> None:
    with visit(java_script_enabled=script, allow_errors=True) as visitor:
        visitor.sign_in("ada")
        page = visitor.page
        page.goto(f"{service.url}/activities/{item}/edit")
        page.get_by_label("What").fill(f"Rescued {script}")
        with service.client() as client:
            client.delete(f"/api/activities/{item}")
        page.get_by_role("button", name="Save").click()
        expect(page.get_by_role("heading", name="This activity is gone")).to_be_visible()
        page.context.clear_cookies()
        page.get_by_role("button", name="Add as a new activity").click()
        expect(page.get_by_text("The form has expired")).to_be_in_viewport()
        page.get_by_role("button", name="Add activity").click()
        expect(page.get_by_role("heading", name=f"Rescued {script}")).to_be_visible()


# -- a person can go on


@pytest.fixture
def member(visit, serve, provider) -> Iterator[Any]:
    """A visitor of a campus with OpenID Connect, in which ``dean`` is the administrator."""
    provider.metadata = {"end_session_endpoint": f"{provider.url}/logout"}
    service = serve(
        *("--oidc-issuer", provider.url, "--oidc-client-id", provider.client_id),
        "--admin=sub:dean",
        FENCEPOST_OIDC_CLIENT_SECRET=provider.client_secret,
    )
    with visit(viewport=PHONE, reduced_motion="reduce", allow_errors=True) as visitor:
        page = visitor.page

        def enter(subject: str, path: str | None = "/") -> Page:
            """Sign in from ``path``, or from the open page if it is None."""
            if path:
                page.context.clear_cookies()
                page.goto(service.url + path)
            provider.claims = {"sub": subject, "name": subject.title()}
            with page.expect_navigation():
                page.locator("#sign-in a").click()
            return page

        enter.url = service.url
        yield enter


def test_member_goes_on_after_denials_and_after_the_end_of_a_session(member, provider) -> None:
    provider.denies = True
    page = member("ada")
    expect(page.get_by_text("Sign-in was cancelled")).to_be_visible()
    for _ in range(10):
        assert page.request.get(f"{member.url}/auth/start").status == 403
    provider.denies = False
    member("ada")

    def submit_after_the_session(button: str, title: str) -> None:
        page.context.clear_cookies()
        page.get_by_role("button", name=button).click()
        member("ada", None)
        expect(page.get_by_label("What")).to_have_value(title)
        page.get_by_role("button", name=button).click()
        expect(page.get_by_role("heading", name=title)).to_be_visible()

    write_activity(page, "Fencing")
    submit_after_the_session("Add activity", "Fencing")
    page.get_by_role("link", name="Edit Fencing").click()
    write_activity(page, "Archery")
    submit_after_the_session("Save", "Archery")
    write_activity(page, "For Ada only")
    expect(member("bob").get_by_label("What")).to_have_value("")
    page.context.clear_cookies()
    page.get_by_role("button", name="Sign out").click()
    page.wait_for_url(f"{provider.url}/logout?*")
    page.goto(f"{member.url}/sign-out")
    expect(page.locator("main")).to_contain_text("Use the links and buttons")
    expect(page.locator("main")).not_to_contain_text(re.compile("Allow|POST"))


def test_administrator_blocks_an_author_and_removes_a_title(member) -> None:
    page = member("auth|tom.7")
    write_activity(page, "An insult")
    page.get_by_role("button", name="Add activity").click()
    expect(page.get_by_role("heading", name="An insult")).to_be_visible()
    member("bob", "/activities/13/seat").get_by_role("button", name="Hold a seat").click()
    expect(page.get_by_role("button", name="Confirm seat")).to_be_visible()
    page.goto(f"{member.url}/?q=insult")
    expect(page.locator("#activity-13 .book")).to_contain_text("Confirm your seat")
    assert overflow(page) == 0

    member("dean", "/users/auth%7Ctom.7").get_by_role("button", name="Block").click()
    expect(page.get_by_role("button", name="Unblock")).to_be_visible()
    page.get_by_role("link", name="Blocked authors").click()
    expect(page.locator(".posts li")).to_have_text(["Auth|Tom.7 auth|tom.7"])
    assert overflow(page) == 0
    page.get_by_label("User id").fill("tom")
    page.get_by_role("button", name="Look up").click()
    expect(page.get_by_text("This id is unknown")).to_be_visible()
    page.goto(f"{member.url}/activities/13/delete")
    page.get_by_role("button", name="Delete").click()
    expect(page.get_by_text("The activity was deleted")).to_be_visible()

    expect(member("bob").locator(".cancelled")).to_contain_text("The activity on")
    assert "insult" not in page.content()
    expect(member("auth|tom.7").locator("#new")).to_contain_text("has blocked this account")
    expect(page.get_by_label("What")).to_have_count(0)
