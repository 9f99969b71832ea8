"""Staff edit and run schedules in the admin."""

import re
from datetime import timedelta

import pytest
from django.conf import settings
from django.db import DatabaseError, connection
from django.utils import timezone
from playwright.sync_api import expect

from integrations.django_project.admin_site import on_sqlite, staff
from integrations.django_project.forum.tasks import echo

pytestmark = on_sqlite
expect.set_options(timeout=30_000)

ROOT = "/admin/fencepost_schedules/schedule/"
FORM = {"name": "report", "task": echo.module_path, "cron": "0 3 * * *", "enabled": "on"}


def errors(response):
    return (
        {} if response.status_code == 302 else dict(response.context_data["adminform"].form.errors)
    )


@pytest.mark.browser
def test_superuser_adds_and_runs_a_schedule(app, open_page):
    page = open_page(staff("ann", is_superuser=True))
    page.goto("/admin/")
    page.get_by_role("link", name="Schedules", exact=True).click()
    page.get_by_role("link", name="Add schedule").first.click()
    page.wait_for_load_state()
    offered = page.get_by_label("Task:").locator("option").all_inner_texts()
    assert echo.module_path in offered
    assert not [name for name in offered if name.startswith("fencepost.")]
    page.get_by_label("Name:").fill("<marquee>")
    page.get_by_label("Task:").select_option(echo.module_path)
    page.get_by_label("Args:", exact=True).fill('["sales"]')
    cron, next_runs = page.get_by_label("Cron:"), page.locator("#next-runs")
    cron.fill("<marquee>")
    expect(next_runs).to_contain_text("'<marquee>': expected five fields")
    cron.fill("30 9 * * saturday")
    page.get_by_role("button", name="Save and continue editing").click()
    expect(page.locator(".errorlist")).to_contain_text("write '30 9 * * SAT'")
    page.wait_for_load_state()
    cron.fill("30 9 * * SAT")
    page.get_by_label("Time zone:").select_option("Asia/Tokyo")
    three_runs = re.compile(r"^(Sat [\d-]+ 09:30 JST\s*){3}$")
    expect(next_runs).to_have_text(three_runs)
    assert not app.rows.exists()

    with page.expect_navigation():
        page.get_by_role("button", name="Save and continue editing").click()
    expect(next_runs).to_have_text(three_runs)
    planned = app.rows.get().next_run
    for message in ("was enqueued", "its previous run has not finished"):
        with page.expect_navigation():
            page.get_by_role("button", name="Run now").click()
        expect(page.locator(".messagelist")).to_contain_text(message)
    expect(page.locator(".field-last_result").last).to_contain_text("Ready")
    expect(page.locator("marquee")).to_have_count(0)
    assert [job.args for job in app.queue.list_jobs()] == [("sales",)]
    assert app.rows.get().next_run == planned
    page.get_by_role("link", name="History").click()
    expect(page.locator("#change-history tr", has_text="Ran it now")).to_contain_text("ann")


def test_form_names_the_field_that_is_wrong(app):
    http = staff("ann", is_superuser=True)
    wrong = [("cron", "0 25 * * *"), ("task", "os.getcwd"), ("args", "[1, 2]"), ("args", "[")]
    wrong += [("kwargs", "[1]"), ("timezone", "Nowhere"), ("every", "soon"), ("cron", "")]
    for field, value in wrong:
        for enabled in ("on", ""):
            response = http.post(f"{ROOT}add/", FORM | {field: value, "enabled": enabled})
            assert list(errors(response)) == [field], (value, enabled)
    assert errors(http.post(f"{ROOT}add/", FORM)) == {}
    assert list(app.rows.values_list("args", "kwargs")) == [([], {})]


@pytest.mark.parametrize("is_superuser", [False, True])
def test_only_a_superuser_chooses_the_call(app, is_superuser):
    row = app.add()
    http = staff("ann", "add_schedule", "change_schedule", is_superuser=is_superuser)
    assert http.get(f"{ROOT}add/").status_code == (200 if is_superuser else 403)
    assert errors(http.post(f"{ROOT}{row.pk}/change/", FORM | {"args": '["salaries"]'})) == {}
    row.refresh_from_db()
    assert (row.cron, row.args) == ("0 3 * * *", ["salaries" if is_superuser else "report"])

    app.rows.update(task="shop.tasks.removed")
    form = FORM | {"task": "shop.tasks.removed", "args": '["salaries"]', "kwargs": "{}"}
    assert "cannot be imported" in str(errors(http.post(f"{ROOT}{row.pk}/change/", form)))
    assert "was not run" in http.post(f"{ROOT}{row.pk}/run/", follow=True).text
    assert errors(http.post(f"{ROOT}{row.pk}/change/", form | {"enabled": ""})) == {}
    assert not app.rows.get().enabled


def test_run_now_needs_a_post_and_the_permission_to_change(app):
    rows = [app.add("a"), app.add("b", enabled=False)]
    action = {"action": "run_now", "_selected_action": [row.pk for row in rows]}
    reader, editor = staff("reader", "view_schedule"), staff("editor", "change_schedule")
    assert "Run now" not in reader.get(f"{ROOT}{rows[0].pk}/change/").text
    assert reader.post(f"{ROOT}{rows[0].pk}/run/").status_code == 403
    assert staff("other").get(f"{ROOT}preview/").status_code == 403
    reader.post(ROOT, action)
    assert "was not run" in editor.get(f"{ROOT}{rows[0].pk}/run/", follow=True).text
    assert app.work() == []
    editor.post(ROOT, action)
    assert app.work() == ["a", "b"]


def test_pages_show_an_overdue_row_and_work_without_the_server(app, configure, tmp_path):
    row, http = app.add(), staff("ann", "change_schedule")
    assert "has been due" not in http.get(ROOT).text
    app.runs.run_now(row)
    app.rows.update(next_run=timezone.now() - timedelta(hours=3))
    server = {"LOCATION": f"unix://{tmp_path}/none", "OPTIONS": {"timeout": 0.05}, "OUTBOX": None}
    configure(FENCEPOST=settings.FENCEPOST | server)
    assert "A run has been due for 3 h" in http.get(ROOT).text
    page = http.post(f"{ROOT}{row.pk}/run/", follow=True).text
    assert ("was not run" in page, "Unknown (id" in page) == (True, True)


def test_editor_cannot_rename_a_row(app):
    row = app.add()
    response = staff("ann", "change_schedule").post(f"{ROOT}{row.pk}/change/", FORM | {"name": "x"})
    assert (errors(response), app.rows.values_list("name", "cron").get()) == (
        {},
        ("report", FORM["cron"]),
    )


def test_run_now_sends_nothing_that_the_log_cannot_record(app):
    row, http = app.add(), staff("ann", "change_schedule")
    connection.cursor().execute("DROP TABLE django_admin_log")
    with pytest.raises(DatabaseError):
        http.post(f"{ROOT}{row.pk}/run/")
    assert app.work() == []
