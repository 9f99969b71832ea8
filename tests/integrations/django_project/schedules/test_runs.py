"""Each due row runs once, whatever its workers, its editors and the clocks do."""

import io
import itertools
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo

import pytest
from django.core.exceptions import ValidationError
from django.core.management import call_command
from django.db import connections, transaction
from django.utils import timezone

from fencepost.integrations.django.tasks import FencepostBackend, options
from fencepost.integrations.django.tasks.backend import home_queue
from fencepost.integrations.django.tasks.framework import task_backends
from integrations.django_project.admin_site import IMMEDIATE, on_sqlite
from integrations.django_project.conftest import TASKS
from integrations.django_project.forum.tasks import echo, forward
from support.until import TIMEOUT

MINUTE, DAY = timedelta(minutes=1), timedelta(days=1)
MAIL = "fencepost.integrations.django.mail.delivery.deliver"


def give_each_send_a_new_id(app, monkeypatch):
    send, numbers = app.runs.send, itertools.count()
    monkeypatch.setattr(
        app.runs, "send", lambda row, id, *rest: send(row, f"{next(numbers):048x}", *rest)
    )


def test_row_runs_at_its_time_and_once_after_downtime(app):
    row = app.add(cron="30 9 * * *", timezone="Asia/Tokyo")
    assert f"{row.next_run.astimezone(ZoneInfo('Asia/Tokyo')):%H:%M}" == "09:30"
    assert app.run_due(row.next_run - timedelta(seconds=1)) == 0
    assert app.run_due(row.next_run) == 1
    result = echo.get_result(app.rows.get().last_result_id)
    assert (result.status, result.args, app.rows.get().last_run) == (
        "READY",
        ["report"],
        row.next_run,
    )
    assert app.work() == ["report"]
    assert [app.tick(row.next_run + 9 * DAY) for _ in range(2)] == [["report"], []]
    assert app.rows.get().next_run == row.next_run + 10 * DAY


@pytest.mark.parametrize("protected", [True, False], ids=["ids", "control"])
def test_two_workers_at_once_run_a_row_once(app, monkeypatch, protected):
    """Both have read the due row, and the second sends after the first one's run has finished."""
    due = app.add().next_run
    if not protected:
        give_each_send_a_new_id(app, monkeypatch)
    send, both_have_read = app.runs.send, threading.Barrier(2, timeout=TIMEOUT)
    first_has_sent, first_run_is_done = threading.Event(), threading.Event()
    read, one_reader = app.scheduler._read_unless_locked, threading.Lock()

    def read_in_turn(pk):
        with one_reader:  # Otherwise one worker could skip the row while the other reads it.
            return read(pk)

    monkeypatch.setattr(app.scheduler, "_read_unless_locked", read_in_turn)

    def send_in_turn(*args):
        if both_have_read.wait():
            assert first_run_is_done.wait(TIMEOUT)
        try:
            return send(*args)
        finally:
            first_has_sent.set()

    def worker():
        try:
            return app.run_due(due)
        finally:
            connections.close_all()

    monkeypatch.setattr(app.runs, "send", send_in_turn)
    with ThreadPoolExecutor(2) as threads:
        workers = [threads.submit(worker) for _ in range(2)]
        assert first_has_sent.wait(TIMEOUT)
        ran = app.work()
        first_run_is_done.set()
        assert sum(each.result() for each in workers) == 1
    assert len(ran + app.work()) == (1 if protected else 2)
    assert app.rows.get().next_run == due + 5 * MINUTE


@on_sqlite
@pytest.mark.parametrize(("step", "runs"), [("send", 1), ("advance", 1), ("control", 2)])
def test_crash_neither_loses_nor_repeats_a_run(app, monkeypatch, step, runs):
    def crash(*args, **kwargs):
        raise SystemExit

    due = app.add().next_run
    if step == "control":
        give_each_send_a_new_id(app, monkeypatch)
    with monkeypatch.context() as patch:
        target = (
            (FencepostBackend, "enqueue_run")
            if step == "send"
            else (app.scheduler, "_replace_plan")
        )
        patch.setattr(*target, crash)
        with pytest.raises(SystemExit):
            app.run_due(due)
    assert len(app.work() + app.tick(due + MINUTE)) == runs
    assert echo.get_result(app.rows.get().last_result_id).status == "SUCCESSFUL"


@on_sqlite
def test_run_is_skipped_while_the_previous_one_is_unfinished(app, monkeypatch):
    monkeypatch.setitem(
        options.declared, echo.module_path, {"key": lambda _: "all", "debounce": 600}
    )
    due = max(app.add(name, args=["same"]).next_run for name in "ab")
    assert [app.run_due(due + 5 * n * MINUTE) for n in range(3)] == [2, 0, 0]
    assert not app.runs.run_now(app.rows.first())
    assert echo.get_result(app.rows.first().last_result_id).status == "READY"
    assert app.work() == ["same"] * 2
    assert app.tick(due + 14 * MINUTE) == []
    assert app.tick(due + 15 * MINUTE) == ["same"] * 2


@on_sqlite
def test_run_uses_its_tasks_queue_and_a_dead_one_does_not_block_the_next(app, work):
    app.add("mail", task=forward.module_path)
    due = app.add(
        "fails", task="integrations.django_project.forum.tasks.fail_until", args=[9]
    ).next_run
    assert app.run_due(due) == 2
    assert task_backends["default"].queue("mail").count().ready == 1
    work()
    assert (app.queue.count().dead, app.run_due(due + 5 * MINUTE)) == (1, 2)


def test_late_run_does_not_shift_an_interval(app):
    before = timezone.now()
    row = app.add(every=14 * DAY)
    assert before - MINUTE < row.next_run - 14 * DAY <= timezone.now()
    assert app.tick(row.next_run + 15 * DAY + MINUTE) == ["report"]
    assert app.rows.get().next_run == row.next_run + 28 * DAY


SPRING, AUTUMN = datetime(2040, 3, 24, 23, tzinfo=UTC), datetime(2040, 10, 27, 23, tzinfo=UTC)
CLOCK_CHANGES = [  # Berlin changes its clocks at 01:00 UTC. The times are those of the runs in UTC.
    (SPRING, {"cron": "30 2 * * *"}, "01:00"),
    (AUTUMN, {"cron": "30 2 * * *"}, "00:30"),
    (SPRING, {"cron": "30 * * * *"}, "23:30 00:30 01:30 02:30"),
    (AUTUMN, {"cron": "30 * * * *"}, "23:30 00:30 01:30 02:30"),
    (AUTUMN, {"cron": "30 1 * * *", "timezone": "UTC"}, "01:30"),
    (SPRING, {"every": 90 * MINUTE}, "00:30 02:00"),
    (AUTUMN, {"every": 60 * MINUTE}, "00:00 01:00 02:00"),
]


@pytest.mark.parametrize("use_tz", [True, False], ids=["aware", "naive"])
def test_both_clock_changes(app, configure, use_tz):
    configure(USE_TZ=use_tz)
    for start, timing, expected in CLOCK_CHANGES:
        app.rows.all().delete()
        app.rows.bulk_create([app.Schedule(name="a", task=echo.module_path, **timing)])
        ran = []
        for now in (start + 30 * n * MINUTE for n in range(8)):
            if app.run_due(now):
                ran.append(f"{now:%H:%M}")
                assert app.queue.purge() == 1
        assert " ".join(ran) == expected, (start, timing)
        assert timezone.is_aware(app.rows.get().next_run) == use_tz


def test_old_copy_does_not_repeat_a_run(app):
    row = app.add()
    due = row.next_run
    assert app.tick(due) == ["report"]
    row.args = ["edited"]
    row.save()
    row.next_run = due
    row.save(update_fields=["next_run", "args"])
    assert (row.next_run, row.last_run) == (due + 5 * MINUTE, due)
    assert app.tick(due + 5 * MINUTE) == ["edited"]

    row.pk, row.name = None, "copy"
    row.save()
    assert (row.last_run, row.last_result_id) == (None, "")


def test_every_kind_of_edit_counts(app):
    due = app.add().next_run
    row, _ = app.rows.update_or_create(name="report", defaults={"cron": "0 0 1 1 *"})
    assert row.next_run == app.rows.get().next_run == row.preview()[0]
    later = due + 400 * DAY
    app.rows.update(cron="", every=DAY)
    assert (app.tick(later), app.rows.get().next_run) == ([], later + DAY)
    app.rows.update(enabled=False)
    assert (app.tick(later + 2 * DAY), app.rows.get().next_run) == ([], None)
    app.rows.update(enabled=True)
    assert (app.tick(later + 3 * DAY), app.tick(later + 4 * DAY)) == ([], ["report"])


@on_sqlite
def test_row_that_is_enabled_again_waits_for_its_next_time(app):
    row = app.add()
    app.rows.update(next_run=timezone.now() - DAY, enabled=False)
    row.save()
    assert row.next_run > timezone.now() - MINUTE


@on_sqlite
def test_row_that_is_disabled_or_deleted_while_it_is_due_does_not_run(app, monkeypatch):
    due = max(app.add(name).next_run for name in "abc")
    send = app.runs.send

    def send_and_edit(row, *args):
        app.rows.exclude(pk=row.pk).first().delete()
        app.rows.update(enabled=False)
        return send(row, *args)

    monkeypatch.setattr(app.runs, "send", send_and_edit)
    assert len(app.tick(due)) == 1


@on_sqlite
def test_rolled_back_row_runs_nothing(app):
    with transaction.atomic():
        due = app.add().next_run
        transaction.set_rollback(True)
    assert app.tick(due) == []


INVALID = [
    ("task", {"task": "shop.tasks.removed"}),
    ("task", {"task": "os.getcwd"}),
    ("task", {"task": MAIL}),
    ("args", {"args": [1, 2]}),
    ("args", {"args": "1"}),
    ("kwargs", {"args": [], "kwargs": {"unknown": 1}}),
    ("kwargs", {"kwargs": [1]}),
    ("cron", {"cron": "0 25 * * *"}),
    ("cron", {"cron": ""}),
    ("cron", {"cron": "@daily", "every": DAY}),
    ("every", {"cron": "", "every": timedelta(seconds=59)}),
    ("timezone", {"timezone": "Nowhere/City"}),
]


@on_sqlite
def test_save_refuses_an_invalid_row_unless_it_is_disabled(app):
    row = app.add("stored")
    for field, values in [*INVALID, ("args", {"args": [object()]})]:
        with pytest.raises(ValidationError) as created:
            app.add(**values)
        with pytest.raises(ValidationError) as updated:
            app.rows.update_or_create(name="stored", defaults=values)
        assert list(created.value.error_dict) == list(updated.value.error_dict) == [field]
    assert list(app.rows.values_list("args", "cron")) == [(["stored"], row.cron)]
    app.rows.update(task="shop.tasks.removed", cron="never")
    row = app.rows.get()
    row.enabled = False
    row.save()
    assert list(app.rows.values_list("enabled", "next_run")) == [(False, None)]


def test_invalid_rows_are_logged_once_and_stop_no_other(app, caplog):
    for number, (_, values) in enumerate([*INVALID, ("", {"args": ["x" * 2**20]})]):
        app.rows.filter(pk=app.add(f"bad{number}").pk).update(**values)
    due = app.add("good").next_run
    assert [app.tick(due + 5 * n * MINUTE) for n in range(2)] == [["good"]] * 2
    assert list(app.rows.filter(error="").values_list("name", flat=True)) == ["good"]
    assert caplog.text.count("cannot run") == len(INVALID) + 1

    app.rows.filter(name="bad0").update(task=echo.module_path)  # A deploy brings the task back.
    assert app.tick(due + 6 * MINUTE) == ["bad0"]
    assert app.rows.get(name="bad0").error == ""


@on_sqlite
def test_other_backend_schedules_nothing(app, configure):
    configure(TASKS=IMMEDIATE)
    assert (app.runs.scheduler_queue(), app.run_due(app.add().next_run)) == (None, 0)
    assert "FencepostBackend" in app.rows.get().error


@pytest.mark.parametrize(
    ("queues", "home"), [(["b", "default"], "default"), (["c", "a", "b"], "c"), ([], "default")]
)
def test_rows_are_checked_in_the_default_queue_or_the_first(configure, queues, home):
    configure(TASKS={**IMMEDIATE, "other": {**TASKS, "QUEUES": queues}})
    assert home_queue() == {"backend": "other", "queue_name": home}


@on_sqlite
def test_migration_matches_the_model(app):
    output = io.StringIO()
    call_command("makemigrations", "fencepost_schedules", dry_run=True, stdout=output)
    assert "No changes detected" in output.getvalue()


@pytest.mark.parametrize("database_url", ["postgres", "mariadb"], indirect=True)
def test_row_of_an_open_transaction_holds_up_no_other(app):
    locked, due = app.add("locked"), app.add("free").next_run

    def check():
        try:
            return app.run_due(due)
        finally:
            connections.close_all()

    with ThreadPoolExecutor(1) as thread, transaction.atomic():
        app.rows.filter(pk=locked.pk).update(args=["changed"])
        assert thread.submit(check).result(TIMEOUT) == 1
    assert app.tick(due) == ["changed", "free"]


@on_sqlite
def test_argument_that_no_database_stores_is_refused(app):
    with pytest.raises(ValidationError, match="JSON"):
        app.add(args=[float("nan")])
