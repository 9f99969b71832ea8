"""In Chromium, the pages post what was typed, and say only what is true now."""

# ruff: noqa: F811 - the arguments are imported fixtures

import re
from urllib.parse import parse_qs, urlsplit

import pytest
from playwright.sync_api import expect

from campus.test_browser import (
    PHONE,
    PULSE_MS,
    make,
    make_upcoming,
    overflow,
    service,  # noqa: F401 - a fixture
    visit,  # noqa: F401 - a fixture
    write_activity,
)

pytestmark = pytest.mark.browser
expect.set_options(timeout=30_000)

TOKEN = "a-long-enough-token"
REMINDER = {"zone": "UTC", "days": 1, "at": "10:00"}


def press(page, name, role="button"):
    with page.expect_navigation():
        page.get_by_role(role, name=name, exact=True).click()


def open_page(visitor, path):
    visitor.page.goto(visitor.service.url + path)
    return visitor.page


@pytest.fixture
def ada(visit, request):
    """A signed-in visitor on a phone, whose name no other test uses."""
    with visit(viewport=PHONE, reduced_motion="reduce", clock=True, allow_errors=True) as visitor:
        visitor.name = re.sub(r"\W", "", request.node.name)[-60:]
        visitor.sign_in(visitor.name)
        with visitor.service.client() as visitor.api:
            yield visitor
        assert [fault for fault in visitor.faults if "status" not in fault.lower()] == []


# -- A form posts what its author typed.


@pytest.mark.parametrize("returns_by", ["rejection", "draft"])
@pytest.mark.parametrize("form", ["add", "edit"])
def test_typed_end_stays_when_the_start_is_corrected(ada, form, returns_by):
    page = open_page(
        ada, "/" if form == "add" else f"/activities/{make_upcoming(ada.service)}/edit"
    )
    write_activity(page, "Marathon")
    page.get_by_label("When").fill("2150-06-01T08:00")
    page.get_by_label("Until").fill("2150-06-01T22:00")
    page.get_by_label("Seats available").clear()
    if returns_by == "draft":
        page.reload()
    else:
        press(page, "Add activity" if form == "add" else "Save")
    page.get_by_label("When").fill("2150-06-01T20:00")
    assert page.get_by_label("Until").input_value() == "2150-06-01T22:00"


def test_discarding_a_draft_resets_everything(ada):
    page = ada.page
    write_activity(page, "Discarded")
    page.get_by_label("When").fill("2001-06-01T18:00")
    page.get_by_label("Until").fill("2001-06-01T22:00")
    page.reload()
    page.get_by_label("Description").fill("x" * 1001)
    page.get_by_role("button", name="Discard draft").click()
    assert page.get_by_label("Description").evaluate("field => field.validationMessage") == ""
    expect(page.locator("#new")).not_to_contain_text(re.compile("1,001|past"))
    write_activity(page, "After the draft")
    assert page.get_by_label("Until").input_value() == ""
    press(page, "Add activity")
    expect(page.get_by_text("Your activity is on the board.")).to_be_visible()


def test_end_follows_with_the_stored_length_after_a_discarded_edit(ada):
    item = make_upcoming(ada.service)
    times = {"starts_at": "2150-06-01T10:00Z", "ends_at": "2150-06-01T11:00Z"}
    ada.api.patch(f"/api/activities/{item}", json=times).raise_for_status()
    page = open_page(ada, f"/activities/{item}/edit")
    page.get_by_label("Until").fill("2150-06-09T22:00")
    page.reload()
    page.get_by_role("button", name="Discard draft").click()
    page.get_by_label("When").fill("2150-07-01T08:00")
    assert page.get_by_label("Until").input_value() == "2150-07-01T09:00"


@pytest.mark.parametrize(
    ("path", "button"), [("/", "Add activity"), ("/activities/1/edit", "Save")]
)
def test_form_reports_the_limit_a_past_start_and_a_skipped_time(visit, serve, path, button):
    with visit(viewport=PHONE, timezone_id="Asia/Tokyo", allow_errors=True) as visitor:
        visitor.service = serve(TZ="Europe/Berlin")
        visitor.sign_in("ada")
        page = open_page(visitor, path)
        write_activity(page, "Night walk")
        page.get_by_label("Until").clear()
        page.get_by_label("Description").fill("Boots 🥾")
        expect(page.get_by_text("7 of 1,000 characters")).to_be_visible()
        expect(page.locator("main")).not_to_contain_text(re.compile("in the past|does not exist"))
        for label in ("Until", "When"):
            page.get_by_label(label).fill("2036-03-30T02:30")
            expect(page.locator(".caution", has_text="does not exist")).to_be_visible()
            press(page, button)
            expect(page.get_by_label(label)).to_have_accessible_description(re.compile("clocks"))
            page.get_by_label(label).clear()
        page.get_by_label("When").fill("2020-10-25T02:30")  # This time occurs twice.
        expect(page.get_by_text("This start is in the past.")).to_be_visible()
        expect(page.get_by_text("does not exist")).to_have_count(0)
        press(page, button)
        expect(page.locator(".card:target .warning")).to_contain_text("start is in the past")
        expect(page.locator(".card:target .warning")).to_be_in_viewport()
        with visitor.service.client() as api:
            api.patch("/api/activities/2", json={"starts_at": "2036-03-31T12:00Z"})
        open_page(visitor, "/activities/2/seat").get_by_label("At", exact=True).fill("02:30")
        press(page, "Remind me")
        expect(page.get_by_text("does not exist, because the clocks change")).to_be_visible()


# -- A person learns what has happened.


def poll(visitor):
    with visitor.page.expect_response(lambda response: "/pulse" in response.url) as reply:
        visitor.page.clock.fast_forward(PULSE_MS)
    return reply.value


@pytest.mark.rotate("has")
@pytest.mark.parametrize("has", ["seat", "reminder"])
@pytest.mark.parametrize(
    "path", ["/?q=Live{}x", "/likes", "/activities/{}", "/activities/{}/seat", "/seats"]
)
def test_open_page_shows_a_move_and_a_deletion(ada, path, has):
    item = make_upcoming(ada.service)
    url, title = f"/api/activities/{item}", f"Live{item}x{'o' * 100}"
    ada.api.patch(url, json={"title": title})
    ada.api.put(f"{url}/likes/{ada.name}")
    if has == "seat":
        ada.api.put(f"{url}/seats/{ada.name}").raise_for_status()
    else:
        ada.api.put(f"{url}/reminders/{ada.name}", json=REMINDER).raise_for_status()
    page = open_page(ada, path.format(item))
    unchanged = poll(ada)
    assert (unchanged.status, "hx-trigger" in unchanged.headers) == (204, False)
    ada.api.patch(url, json={"starts_at": "2199-05-20T12:00Z", "place": "Cellar"})
    ada.skip_to_next_poll()
    expect(page.locator(".changed")).to_contain_text("Cellar")
    if page.evaluate("scrollY"):  # "Confirm seat" has the focus.
        page.get_by_role("link", name="See new notice").click()
    expect(page.locator(".changed")).to_be_in_viewport()
    expect(page.locator(".card .day")).to_have_text(re.compile("20|21"))
    expect(page.locator(".card .place")).to_have_text("Cellar")
    assert overflow(page) == 0
    page.wait_for_load_state("load")
    ada.api.delete(url)
    ada.skip_to_next_poll()
    expect(page.locator(".cancelled")).to_contain_text(title)
    expect(page.locator(".card, .changed")).to_have_count(0)
    assert overflow(page) == 0


def test_notice_is_true_after_a_place_is_put_back(ada):
    url = f"/api/activities/{make_upcoming(ada.service)}"
    ada.api.patch(url, json={"place": "Roof"})
    ada.api.put(f"{url}/seats/{ada.name}").raise_for_status()
    ada.api.patch(url, json={"starts_at": "2199-05-20T12:00Z", "place": "Cellar"})
    ada.api.patch(url, json={"place": "Roof"})
    text = open_page(ada, "/seats").locator(".changed p").inner_text()
    assert re.search(r"Roof\. It was planned for [^.]+\d\. Its place has been edited\.$", text)


def test_long_word_in_a_delivered_reminder_fits_a_phone(ada):
    page = open_page(ada, "/seats")
    add = "node => node.innerHTML = `<p class='notice'><strong>${'W'.repeat(200)}</strong></p>`"
    page.locator(".notices").last.evaluate(add)
    assert overflow(page) == 0


def test_back_after_load_more_returns_to_the_same_card(ada):
    for number in range(30):
        make(ada.service, f"Long list {number}")
    page = open_page(ada, "/?q=long+list")
    for count in (20, 30):
        page.get_by_role("link", name="Load more").click()
        expect(page.locator(".card")).to_have_count(count)
    link = page.get_by_role("link", name="Long list 5", exact=True)
    link.scroll_into_view_if_needed()
    top = link.bounding_box()["y"]
    press(page, "Long list 5", "link")
    page.go_back()
    expect(link).to_be_in_viewport()
    assert link.bounding_box()["y"] == pytest.approx(top, abs=2)


def test_back_from_the_form_returns_to_a_list_that_has_grown(ada):
    for number in range(11):
        make(ada.service, f"Grown {number}")
    page = open_page(ada, "/")
    page.get_by_role("link", name="Load more").click()
    expect(page.locator(".card").nth(10)).to_be_attached()
    page.evaluate("scrollTo(0, 0)")
    page.get_by_role("link", name="Add an activity").click()
    expect(page.locator("#new")).to_be_in_viewport()
    page.go_back()
    expect(page.locator("h1")).to_be_in_viewport()


def test_notice_in_a_shared_address_is_not_shown(ada):
    item = make(ada.service, "Shared")
    for path in (
        "/?notice=created",
        f"/activities/{item}?notice=changed",
        f"/activities/{item}#heart-{item}",
        f"/activities/{item}/seat?notice=over",
        f"/activities/{item}/seat?notice=given-back",
        "/likes?notice=deleted",
        "/?next=/%3Fnotice%3Dcreated",
        f"/?next=/activities/{item}%23heart-{item}",
        f"/?next=/activities/{item}/seat%3Fnotice%3Dno-confirm",
    ):
        assert open_page(ada, path).locator(".notice:visible").count() == 0, path


class Site:
    """A public campus with OpenID Connect, in which ``dean`` is the administrator."""

    def __init__(self, visitor, provider):
        self.visitor, self.page, self.provider = visitor, visitor.page, provider

    def enter(self, subject, path="/", **claims):
        self.page.context.clear_cookies()
        open_page(self.visitor, "/seats")
        self.provider.claims = {"sub": subject, **(claims or {"name": subject.title()})}
        self.sign_in()
        return open_page(self.visitor, path)

    def sign_in(self):
        with self.page.expect_navigation():
            self.page.locator("#sign-in a").click()

    def api(self, method, path, **body):
        with self.visitor.service.client() as client:
            headers = {"Authorization": f"Bearer {TOKEN}"}
            reply = client.request(method, f"/api{path}", headers=headers, json=body or None)
        return reply.raise_for_status()

    def post(self, subject, title):
        """Add an activity, and return its page's path."""
        write_activity(self.enter(subject), title)
        press(self.page, "Add activity")
        return f"/activities/{self.page.url.rpartition('-')[2]}"


@pytest.fixture
def site(visit, serve, provider):
    with visit(viewport=PHONE, reduced_motion="reduce", clock=True, allow_errors=True) as visitor:
        visitor.service = serve(
            *("--oidc-issuer", provider.url, "--oidc-client-id", provider.client_id),
            *("--admin=sub:dean", "--public"),
            FENCEPOST_OIDC_CLIENT_SECRET=provider.client_secret,
            FENCEPOST_TOKEN=TOKEN,
        )
        yield Site(visitor, provider)


def test_sign_in_says_what_a_pressed_button_has_not_done(site):
    path, page = site.post("tom", "Fencing"), site.page

    def press_after_the_session(button, notice):
        before = page.url.partition("#")[0]
        page.context.clear_cookies()
        press(page, button)
        expect(page.locator("#sign-in")).to_contain_text(notice)
        site.sign_in()
        expect(page.locator("#notice")).to_contain_text(notice)
        expect(page.locator("#notice")).to_be_in_viewport()
        assert page.url.partition("#")[0] == before
        press(page, button)
        expect(page.locator("#notice")).not_to_contain_text(notice)

    site.enter("dean", f"{path}/seat?q=fencing")
    press_after_the_session("Hold a seat", "No seat was held")
    press_after_the_session("Confirm seat", "Your seat was not confirmed")
    press_after_the_session("Remind me", "Your reminder was not set")
    open_page(site.visitor, "/users/tom")
    press_after_the_session("Block", "was not blocked")
    press_after_the_session("Unblock", "was not unblocked")
    open_page(site.visitor, f"{path}/edit")
    press_after_the_session("Save", "were not saved")
    open_page(site.visitor, f"{path}/delete")
    press_after_the_session("Delete", "was not deleted")


@pytest.mark.parametrize("by", ["heart", "link"])
def test_sign_in_returns_to_a_later_card_of_a_long_search_after_a_denial(site, by):
    search = "茶" * 200
    for day in range(1, 16):
        new = {"place": "Roof", "starts_at": f"2150-05-{day:02}T16:00Z", "capacity": 3}
        site.api("POST", "/activities", title=f"Tea {day}", description=search, **new)
    page = site.enter("ada", f"/?q={search}")
    page.get_by_role("link", name="Load more").click()
    card = page.locator(".card", has=page.get_by_role("link", name="Tea 13", exact=True))
    card.evaluate("card => card.scrollIntoView()")
    page.evaluate("scrollBy(0, 30)")
    page.context.clear_cookies()
    if by == "heart":
        card.locator(".heart").click()
        expect(page.locator("#sign-in")).to_contain_text("Your like was not saved")
    else:
        site.visitor.skip_to_next_poll()
        press(page, "Sign in", "link")
    site.provider.denies = True
    site.sign_in()
    expect(page.get_by_text("Sign-in was cancelled")).to_be_visible()
    assert "after=" in page.get_by_role("link", name="Browse without").get_attribute("href")
    site.provider.denies = False
    site.sign_in()
    assert parse_qs(urlsplit(page.url).query)["q"] == [search]
    expect(card).to_be_in_viewport()
    expect(card.locator(".unsent:visible")).to_have_count(int(by == "heart"))


def test_lost_unlike_is_reported_without_a_provider(ada):
    item = make(ada.service, "Liked")
    ada.api.put(f"/api/activities/{item}/likes/{ada.name}")
    page = open_page(ada, "/likes")
    page.context.clear_cookies()
    ada.like_button(item).click()
    page.get_by_label("Your name").fill(ada.name)
    press(page, "Sign in")
    expect(page.locator("#notice")).to_contain_text("Your like was not removed")
    assert urlsplit(page.url).path == "/likes"


# -- Moderation removes the text.


def test_notices_quote_no_removed_place_and_no_title_of_a_blocked_author(site):
    path = site.post("tom", "An insult")
    site.api("PATCH", path, place="A slur")
    site.api("PUT", f"{path}/seats/bob")
    page = site.enter("dean", f"{path}/edit")
    page.get_by_label("Where").fill("Library")
    press(page, "Save")
    expect(site.enter("bob").locator(".changed")).to_contain_text("is now Library")
    assert "slur" not in page.content()
    press(site.enter("dean", "/users/tom"), "Block")
    press(site.enter("tom", f"{path}/delete"), "Delete")
    expect(site.enter("bob").locator(".cancelled")).to_be_visible()
    assert "insult" not in page.content()


@pytest.mark.parametrize("field", ["title", "description"])
@pytest.mark.parametrize("path", ["/", "/activities/{}"])
def test_removed_text_leaves_an_open_page(ada, path, field):
    item = make(ada.service, "Tea")
    ada.api.patch(f"/api/activities/{item}", json={field: "Badword"}).raise_for_status()
    page = open_page(ada, path.format(item))
    expect(page.locator("main")).to_contain_text("Badword")
    ada.api.patch(f"/api/activities/{item}", json={field: "Clean"})
    ada.skip_to_next_poll()
    expect(page.locator("main")).not_to_contain_text("Badword")
    expect(page.locator(f"#activity-{item} .book")).to_have_text(
        f"Book a seat for {'Clean' if field == 'title' else 'Tea'}"
    )


def test_only_a_known_id_can_be_blocked_and_each_block_is_listed(site):
    page = site.enter("dean", "/users/nobody")
    expect(page.get_by_text("This id is unknown")).to_be_visible()
    assert page.get_by_role("button", name="Block").count() == 0
    form = {"csrf": page.locator("[name=csrf]").first.input_value(), "blocked": "1"}
    assert page.request.post(page.url, form=form).status == 404
    site.api("PUT", "/activities/12/likes/fan")
    assert "This id is unknown" not in open_page(site.visitor, "/users/fan").content()
    press(page, "Block")
    press(page, "Blocked authors", "link")
    expect(page.locator(".posts li")).to_have_text(["Name unknown fan"])
    assert "not listed" not in page.content()


def test_erased_member_owns_the_activity_that_they_post_again(site):
    first = site.post("tom", "Fencing")
    site.api("DELETE", "/users/tom")
    assert site.post("tom", "Fencing") != first
    expect(site.page.get_by_role("link", name="Edit Fencing")).to_have_count(1)


def test_organiser_never_sees_an_email_address(site):
    path, address = site.post("tom", "Fencing"), "ada@example.org"
    site.api("PATCH", path, capacity=4)
    for subject, claim in (("a1", "email"), ("a2", "preferred_username"), (address, "name")):
        press(site.enter(subject, f"{path}/seat", **{claim: address}), "Hold a seat")
    codes = [re.search(r"sees you as “(Attendee \w+)”", site.page.content())[1]]
    press(site.enter("bob@example.org", f"{path}/seat", email=address), "Hold a seat")
    codes.append(re.search(r"sees you as “(Attendee \w+)”", site.page.content())[1])
    page = site.enter("tom", f"{path}/seat")
    expect(page.locator(".holders bdi")).to_have_text(["a1", "a2", *codes])
    assert codes[0] != codes[1]
    assert "example.org" not in page.content()
