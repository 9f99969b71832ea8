"""In Chromium, an open page stays current without disturbing its reader."""

# ruff: noqa: F811 - the arguments are imported fixtures

import re
from datetime import UTC, datetime, timedelta

import pytest
from playwright.sync_api import expect

from campus.test_browser import (
    PHONE,
    make,
    make_upcoming,
    overflow,
    service,  # noqa: F401 - a fixture
    visit,  # noqa: F401 - a fixture
    write_activity,
)
from campus.test_browser_current import (
    ada,  # noqa: F401 - a fixture
    open_page,
    poll,
    press,
    site,  # noqa: F401 - a fixture
)

pytestmark = pytest.mark.browser
expect.set_options(timeout=30_000)

WATCH_LIVE_REGIONS = """() => {
  window.announced = [];
  new MutationObserver((changes) => {
    for (const { target, addedNodes, type } of changes) {
      const region = (target instanceof Element ? target : target.parentElement)?.closest("[aria-live]");
      const nodes = type === "characterData" ? [target] : [...addedNodes];
      const text = nodes.map((node) => node.textContent).join("").trim();
      if (region?.ariaLive === "polite" && text) announced.push(text);
    }
  }).observe(document.body, { subtree: true, childList: true, characterData: true });
}"""
IS_FOCUS_COVERED = """() => {
  const focused = document.activeElement;
  const box = focused.getBoundingClientRect();
  const above = document.elementFromPoint(box.left + box.width / 2, Math.max(box.top, 0) + 4);
  const cover = above?.closest(".alerts, .notice");
  return Boolean(cover) && !cover.contains(focused) && !focused.contains(cover);
}"""


def listen(page):
    """Return a function that gives what was added to live regions. It fails after a reload."""
    page.evaluate(WATCH_LIVE_REGIONS)
    return lambda: " ".join(page.evaluate("announced.splice(0)"))


def choose_reminder(page):
    page.get_by_label("Remind me").select_option("A week before")
    page.get_by_label("At", exact=True).fill("07:30")


def expect_chosen_reminder(page):
    expect(page.get_by_label("Remind me")).to_have_value("7")
    expect(page.get_by_label("At", exact=True)).to_have_value("07:30")


# -- Seats, and the order of cards.


def test_seat_page_follows_other_members_and_keeps_the_entry_and_the_focus(ada):
    item = make_upcoming(ada.service, capacity=1)
    url = f"/api/activities/{item}"
    ada.api.put(f"{url}/seats/bob")
    page = open_page(ada, f"/activities/{item}/seat")
    hold, announced = page.get_by_role("button", name="Hold a seat"), listen(page)
    expect(hold).to_be_disabled()
    choose_reminder(page)

    ada.api.patch(url, json={"title": "Renamed"})
    ada.skip_to_next_poll()
    expect(page.locator(".card h2")).to_have_text("Renamed")
    assert announced() == ""

    ada.api.delete("/api/users/bob")
    ada.skip_to_next_poll()
    expect(page.get_by_text("1 of 1 is free.")).to_be_visible()
    expect(page.locator("#bookings")).to_contain_text("Nobody has booked")
    assert "You can hold one" in announced()
    expect_chosen_reminder(page)
    expect(page.get_by_label("At", exact=True)).to_be_focused()

    hold.focus()
    ada.api.put(f"{url}/seats/cy")
    ada.skip_to_next_poll()
    expect(hold).to_be_disabled()
    expect(page.locator("#seat")).to_be_focused()
    assert "none is free" in announced()
    assert "hx-trigger" not in poll(ada).headers


def test_update_keeps_a_question_an_error_and_only_a_true_notice(ada):
    item = make_upcoming(ada.service)
    url = f"/api/activities/{item}/seats"
    page = open_page(ada, f"/activities/{item}/seat")

    def book(user, free):
        ada.api.put(f"{url}/{user}")
        ada.skip_to_next_poll()
        expect(page.get_by_text(f"{free} of 9 are free")).to_be_visible()

    press(page, "Hold a seat")
    book("a", 7)
    expect(page.get_by_role("status")).to_contain_text("is held for you")
    ada.api.put(f"{url}/{ada.name}/confirmation")
    book("b", 6)
    expect(page.get_by_role("status")).to_have_text("")
    expect(page.locator("#seat")).to_be_focused()  # Enter must not cancel the seat now.
    press(page, "Cancel seat")
    book("c", 5)
    expect(page.get_by_role("link", name="Keep my seat")).to_be_focused()
    page.get_by_label("Remind me").select_option("On the day")
    page.get_by_label("At", exact=True).fill("23:59")
    press(page, "Remind me")
    book("d", 4)
    expect(page.get_by_text("The activity starts before then")).to_be_visible()
    assert page.reload().request.method == "GET"


def test_open_pages_show_that_a_hold_has_run_out(visit, serve):
    with visit(viewport=PHONE, clock=True) as visitor:
        visitor.service = serve("--hold", "4")
        item = make_upcoming(visitor.service, capacity=1)
        visitor.sign_in("joan")
        page = open_page(visitor, f"/activities/{item}/seat")
        choose_reminder(page)
        my_seats = page.context.new_page()
        press(page, "Hold a seat")
        announced = listen(page)
        my_seats.goto(f"{visitor.service.url}/seats")
        expect(page.get_by_role("status")).to_contain_text("the seat was released")
        expect(page.get_by_role("button", name="Hold a seat")).to_be_enabled()
        assert not re.search(r"00:0\d", announced())
        expect_chosen_reminder(page)
        expect(my_seats.get_by_text("Nothing yet.")).to_be_visible()


def test_my_seats_announces_a_reminder(ada):
    item = make(ada.service, "Tomorrow")
    page = open_page(ada, "/seats")
    announced = listen(page)
    overdue = {"zone": "UTC", "days": 7, "at": "10:00"}
    ada.api.put(f"/api/activities/{item}/reminders/{ada.name}", json=overdue).raise_for_status()
    while not ada.api.get(f"/api/users/{ada.name}/notices").json()["items"]:
        page.wait_for_timeout(20)
    ada.skip_to_next_poll()
    expect(page.get_by_text("You asked to be reminded.")).to_be_visible()
    assert announced().count("Tomorrow begins on") == 1


@pytest.mark.parametrize("path", ["/", "/?q=walk"])
def test_moved_card_changes_places_while_the_reader_keeps_theirs(visit, serve, path):
    def starts(hours):
        return {"starts_at": (datetime.now(UTC) + timedelta(hours=hours)).isoformat()}

    with visit(viewport=PHONE, reduced_motion="reduce", clock=True) as visitor:
        visitor.service = serve("--no-samples")
        with visitor.service.client() as api:
            for item in range(1, 23):
                new = {"title": f"Walk {item}", "place": "Park", "capacity": 1}
                api.post("/api/activities", json=new | starts(item))
            visitor.sign_in("ada")
            page = open_page(visitor, path)
            write_activity(page, "Unsent")
            page.get_by_role("link", name="Load more").click()
            book = page.locator("#activity-13 .book")
            book.focus()
            page.locator("#activity-12").evaluate("card => card.scrollIntoView()")
            announced, top = listen(page), book.bounding_box()["y"]
            api.patch("/api/activities/12", json=starts(1.5))
            api.put("/api/activities/13/seats/bob")
            visitor.skip_to_next_poll()
            order = [1, 12, *range(2, 12), *range(13, 21)]
            expect(page.locator(".card h2")).to_have_text([f"Walk {item}" for item in order])
            expect(page.locator("#activity-13")).to_contain_text("0 of 1 seat free")
            expect(book).to_contain_text("View seats")
            expect(book).to_be_focused()
            assert book.bounding_box()["y"] == pytest.approx(top, abs=2)
            assert announced() == ""
            expect(page.get_by_label("What")).to_have_value("Unsent")
            assert "hx-trigger" not in poll(visitor).headers

            api.delete("/api/activities/13")
            visitor.skip_to_next_poll()
            expect(page.locator("#activity-14")).to_be_focused()
            visitor.like_button(21).click()  # This card has come from the next page.
            visitor.wait_for_like(21, True, "1")
            page.get_by_role("link", name="Load more").click()
            expect(page.locator(".card h2").nth(20)).to_have_text("Walk 22")


def test_card_that_moves_to_the_next_page_stays_and_is_not_loaded_twice(ada):
    items = [make(ada.service, f"Pushed {number}") for number in range(11)]
    page = open_page(ada, "/?q=pushed")
    tenth = page.locator(f"#activity-{items[1]} .book")
    tenth.focus()
    make(ada.service, "Pushed 11")
    ada.api.put(f"/api/activities/{items[1]}/seats/bob")
    ada.skip_to_next_poll()
    expect(page.locator(".card")).to_have_count(11)
    expect(tenth).to_be_focused()
    page.get_by_role("link", name="Load more").click()
    expect(page.locator(".card h2")).to_have_text([f"Pushed {11 - index}" for index in range(12)])
    expect(page.get_by_role("link", name="Pushed 0", exact=True)).to_be_focused()


@pytest.mark.parametrize("script", [True, False], ids=["script", "no-script"])
def test_choice_of_a_reminder_outlasts_the_session(visit, service, script):
    item = make_upcoming(service)
    options = {"java_script_enabled": script, "allow_errors": True}
    with visit(viewport=PHONE, reduced_motion="reduce", **options) as visitor:
        visitor.sign_in("rita")
        page = open_page(visitor, f"/activities/{item}/seat")
        choose_reminder(page)
        page.context.clear_cookies()
        press(page, "Hold a seat" if script else "Remind me")
        page.get_by_label("Your name").fill("rita")
        press(page, "Sign in")
        expect_chosen_reminder(page)
        page.get_by_role("button", name="Dismiss").click()
        expect(page.get_by_text("Your session had ended")).to_have_count(0)
        expect_chosen_reminder(page)


def test_open_page_says_that_the_session_has_ended_and_sign_in_leads_back(ada):
    path = f"/activities/{make_upcoming(ada.service)}/seat"
    page = open_page(ada, path)
    page.context.clear_cookies()
    assert "hx-trigger" not in poll(ada).headers
    expect(page.get_by_text("You are no longer signed in.")).to_be_in_viewport()
    press(page, "Sign in", "link")
    page.get_by_label("Your name").fill(ada.name)
    press(page, "Sign in")
    assert page.url.endswith(path)


# -- The form's times.


@pytest.mark.parametrize("script", [True, False], ids=["script", "no-script"])
def test_start_and_end_change_together(visit, service, script):
    path = f"/activities/{make_upcoming(service)}"
    options = {"java_script_enabled": script, "allow_errors": True}
    with visit(viewport=PHONE, **options) as visitor, service.client() as api:

        def duration():
            stored = api.get(f"/api{path}").json()
            start, end = (datetime.fromisoformat(stored[name]) for name in ("starts_at", "ends_at"))
            return end - start

        api.patch(f"/api{path}", json={"ends_at": "2199-05-01T18:00Z"})
        visitor.sign_in("ada")
        page = open_page(visitor, f"{path}/edit")
        page.get_by_label("When").fill("2199-05-20T10:00")
        press(page, "Save")
        assert duration() == timedelta(hours=2)
        open_page(visitor, f"{path}/edit").get_by_label("Until").fill("2199-05-20T13:00")
        api.patch(f"/api{path}", json={"starts_at": "2199-05-13T10:00Z"})
        press(page, "Save")
        expect(page.get_by_label("When")).to_have_accessible_description(re.compile("2199-05-13"))
        expect(page.get_by_label("When")).to_have_value("2199-05-20T10:00")
        press(page, "Save")
        assert duration() == timedelta(hours=3)


def test_restored_draft_saves_the_end_that_it_shows(ada):
    path = f"/activities/{make_upcoming(ada.service)}"
    ada.api.patch(f"/api{path}", json={"ends_at": "2199-05-01T18:00Z"})
    page = open_page(ada, f"{path}/edit")
    page.get_by_label("When").clear()
    page.reload()
    page.get_by_label("When").fill("2199-04-30T10:00")
    shown = page.get_by_label("Until").input_value()
    press(page, "Save")
    expect(open_page(ada, f"{path}/edit").get_by_label("Until")).to_have_value(shown)


# -- A notice hides nothing.


@pytest.mark.parametrize("path", ["/", "/activities/{}/seat", "/seats"])
def test_notices_that_arrive_cover_neither_the_page_nor_the_focus(visit, service, path):
    name = f"reader{len(path)}"
    with visit(viewport=PHONE, reduced_motion="reduce", clock=True) as visitor:
        items = [make(service, f"Concert {number}") for number in range(4)]
        with service.client() as api:
            for item in items:
                api.put(f"/api/activities/{item}/seats/{name}")
            visitor.sign_in(name)
            page = open_page(visitor, path.format(items[0]))
            page.locator("main a:visible").last.focus()
            announced = listen(page)
            for item in items[:3]:
                api.patch(f"/api/activities/{item}", json={"place": "Cellar"})
        visitor.skip_to_next_poll()
        expect(page.locator(".changed")).to_have_count(3)
        assert "Notices: 3 changes" in announced()
        link = page.get_by_role("link", name="See new notice")
        expect(link).to_be_in_viewport(ratio=1)
        assert page.locator(".alerts").bounding_box()["height"] < PHONE["height"] / 6
        link.click()
        expect(page.locator(".changed").first).to_be_in_viewport(ratio=1)
        expect(page.locator("#seat-notices")).to_be_focused()
        expect(link).to_be_hidden()
        assert overflow(page) == 0


def test_update_leaves_the_field_in_use_where_it_is(ada):
    first, *_ = [make(ada.service, f"Typing {number}") for number in range(3)]
    page = open_page(ada, "/?q=typing")
    field = page.get_by_label("What")
    field.fill("Unsent")
    field.evaluate("field => field.scrollIntoView({ block: 'end' })")
    top = field.bounding_box()["y"]
    make(ada.service, "Typing 3")
    ada.api.patch(f"/api/activities/{first}", json={"description": "Long. " * 30})
    ada.skip_to_next_poll()
    expect(page.locator(".card")).to_have_count(4)
    assert field.bounding_box()["y"] == pytest.approx(top, abs=2)


def test_notices_that_arrive_in_turn_fold_and_leave_the_focus_where_it_is(ada):
    items = [make(ada.service, f"In turn {number}") for number in range(3)]
    for item in items:
        ada.api.put(f"/api/activities/{item}/seats/{ada.name}")
    page = open_page(ada, "/seats")
    link = page.locator(".card h2 a").first
    link.focus()
    top = link.bounding_box()["y"]
    assert page.evaluate("scrollY") == 0
    for count, item in enumerate(items, 1):
        ada.api.patch(f"/api/activities/{item}", json={"place": "Hall" if count > 1 else "W" * 99})
        ada.skip_to_next_poll()
        expect(page.locator(".changed")).to_have_count(count)
        expect(page.locator(".changed:visible")).to_have_count(int(count == 1))
        assert link.bounding_box()["y"] == pytest.approx(top, abs=2)


@pytest.mark.parametrize("script", [True, False], ids=["script", "no-script"])
def test_several_notices_take_one_line_that_names_a_cancellation(visit, service, script):
    name, phone = f"folded{script}", {"width": 375, "height": 667}
    booked, deleted, *moved = [make(service, f"Folded {number}") for number in range(4)]
    with service.client() as api:
        for item in (deleted, *moved):
            api.put(f"/api/activities/{item}/seats/{name}")
            api.patch(f"/api/activities/{item}", json={"place": "Cellar"})
        api.delete(f"/api/activities/{deleted}")
    with visit(viewport=phone, reduced_motion="reduce", java_script_enabled=script) as visitor:
        visitor.sign_in(name)
        page = open_page(visitor, f"/activities/{booked}/seat")
        press(page, "Hold a seat")
        press(page, "Confirm seat")
        expect(page.get_by_role("link", name="Add to calendar")).to_be_in_viewport(ratio=1)
        expect(page.get_by_text("You have a seat.")).to_be_in_viewport(ratio=1)
        assert page.locator("#seat-notices").bounding_box()["height"] < 70
        page.get_by_text("Notices: 1 cancellation, 2 changes").click()
        expect(page.locator("#seat-notices .notice:visible")).to_have_count(3)


@pytest.mark.parametrize("has_padding", [True, False], ids=["real", "control"])
def test_warning_that_sticks_never_covers_the_focus(ada, has_padding):
    page = ada.page
    if not has_padding:
        page.evaluate("document.documentElement.style.scrollPaddingTop = 0")
    page.context.set_offline(True)
    ada.skip_to_next_poll()
    expect(page.locator("#offline")).to_be_visible()
    page.get_by_label("What").focus()
    covered = 0
    for _ in range(20):
        page.keyboard.press("Shift+Tab")
        covered += page.evaluate(IS_FOCUS_COVERED)
    assert (covered == 0) is has_padding
    ada.faults.clear()


@pytest.mark.parametrize("script", [True, False], ids=["script", "no-script"])
def test_result_of_a_form_is_shown_in_its_card(visit, service, script):
    with visit(viewport=PHONE, reduced_motion="reduce", java_script_enabled=script) as visitor:
        visitor.sign_in("ada")
        page = visitor.page
        for year, text in (("2150", "Your activity is on the board."), ("2001", "in the past")):
            write_activity(page, f"New {script}")
            page.get_by_label("When").fill(f"{year}-06-01T18:00")
            press(page, "Add activity")
            card = page.locator(".card:target")
            notice, title = card.locator(".notice", has_text=text), card.locator("h2")
            expect(notice).to_be_in_viewport(ratio=1)
            expect(title).to_be_in_viewport(ratio=1)
            box = notice.bounding_box()
            assert box["y"] + box["height"] <= title.bounding_box()["y"]
        notice.get_by_role("button", name="Dismiss").click()
        expect(notice).to_have_count(0)
        expect(title).to_be_in_viewport()


# -- Links and answers.


def test_booking_and_my_seats_offer_the_calendar_file(ada):
    item = make_upcoming(ada.service)
    page = open_page(ada, f"/activities/{item}/seat")
    link = page.get_by_role("link", name="Add to calendar")
    press(page, "Hold a seat")
    expect(link).to_have_count(0)
    press(page, "Confirm seat")
    for path in (f"/activities/{item}/seat", "/seats"):
        with open_page(ada, path).expect_download() as download:
            link.click()
        assert download.value.suggested_filename == f"activity-{item}.ics"


def test_guest_who_declines_to_sign_in_returns_to_the_activity(site):
    page = open_page(site.visitor, "/activities/12")
    with page.expect_navigation():
        page.get_by_role("link", name="Book a seat").click()
    press(page, "Browse without signing in", "link")
    assert page.url.endswith("/activities/12")


def test_administrator_gets_a_true_answer_on_the_same_page(site):
    site.post("c/d", "Fencing")
    site.post("tom", "Archery")
    page = site.enter("dean", "/users")
    field = page.get_by_label("User id")
    field.fill("a/b")
    press(page, "Look up")
    expect(field).to_have_value("a/b")
    expect(field).to_be_focused()
    expect(field).to_have_accessible_description(re.compile("This id is unknown"))
    field.fill("c/d")
    press(page, "Look up")
    expect(page.get_by_role("link", name="Fencing")).to_be_visible()
    press(open_page(site.visitor, "/users/tom"), "Block")
    site.api("DELETE", "/users/tom")
    press(page, "Unblock")
    expect(page.get_by_role("status")).to_have_text("The block was lifted.")
    expect(page.locator("main")).not_to_contain_text("mistyped")
