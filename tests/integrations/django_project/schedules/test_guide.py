"""A new project with the guide's code, real workers, and the tables of django-celery-beat."""

import json
import re
import subprocess
from pathlib import Path

import django
import pytest

from fencepost._core.port import run_sync
from fencepost.operations.queues import read_queue
from integrations.django_project.conftest import TASKS, database_settings
from integrations.django_project.test_guide import Project, read_page
from support.until import until_sync

SCHEDULER = "fencepost.integrations.django.schedules.tasks.start_due_schedules"
SETTINGS = """
INSTALLED_APPS += ["shop", "fencepost.integrations.django", *{backport}]
TASKS = {tasks}
FENCEPOST = {fencepost}
TEST_RUNNER = "fencepost.testing.django.runner.FencepostRunner"
"""
FIRST_MIGRATION = "from django.db import migrations\nclass Migration(migrations.Migration): pass\n"
COUNT = """
@task
def count(number):
    with open("runs", "a") as file:
        file.write(f"{number}\\n")
"""
DUE_ROWS = """
from datetime import timedelta
from django.core.management import call_command
from django.utils import timezone
call_command("migrate", verbosity=0)
for number in range(30):
    Schedule.objects.create(name=number, task="shop.tasks.count", args=[number], every=timedelta(days=1))
Schedule.objects.update(next_run=timezone.now() - timedelta(hours=1))
"""
COPIED = """
import json
from fencepost.integrations.django.schedules.tasks import run_due
run_due()
print(json.dumps({
    row.name: [row.args, row.kwargs, row.cron or str(row.every), row.timezone, bool(row.next_run), bool(row.error)]
    for row in Schedule.objects.all()
}))
"""
REFUSALS = """
import json, os
from django.core.management import call_command
from django.db import connection
refusals, switch = {}, "UPDATE django_celery_beat_periodictask SET enabled = %s WHERE name = %s"
for name in json.loads(os.environ["NAMES"]):
    connection.cursor().execute(switch, [True, name])
    try:
        call_command("migrate", "shop", verbosity=0)
    except ValueError as error:
        refusals[name] = str(error)
    assert not Schedule.objects.exists()
    connection.cursor().execute(switch, [False, name])
print(json.dumps(refusals))
"""
UNSUPPORTED = {
    "first Monday": "both the day and the weekday",
    "night": "a range must not end before it starts",
    "frequent": "under a minute",
    "once": "one-off",
    "later": "has a start",
}
EXPECTED = {
    "weekdays": [[1], {}, "0,30 9 * * mon-fri", "Asia/Tokyo", True, False],
    "fortnight": [[], {"shop_id": 2}, "14 days, 0:00:00", "", True, False],
    "paused": [[3], {}, "0:01:30", "", False, False],
    "renamed": [[], {}, "0 0 1 * *", "UTC", True, True],
}


@pytest.fixture
def project(tmp_path, server_url, namespace):
    text = read_page("django-schedules.md") + read_page("migrating.md")
    backport = ["django_tasks"] * (django.VERSION < (6, 0))
    if backport:
        text = text.replace("from django.tasks", "from django_tasks")
    (tmp_path / "shop/migrations").mkdir(parents=True)
    project = Project(tmp_path, "shop", text)
    project.append("mysite/urls.py", "urlpatterns = []\n")
    project.append("shop/migrations/__init__.py", "")
    project.append("shop/migrations/0001_initial.py", FIRST_MIGRATION)
    server = {"LOCATION": server_url, "OPTIONS": {"namespace": namespace, "timeout": 60}}
    values = {"backport": backport, "tasks": {"default": TASKS}, "fencepost": server}
    project.append("mysite/settings.py", SETTINGS.format(**values))
    return project


def use_database(project, database_url):
    config = database_settings(database_url, {"timeout": 60} if "sqlite" in database_url else {})
    driver = "import pymysql; pymysql.install_as_MySQLdb()\n" * ("mysql" in config["ENGINE"])
    project.append("mysite/settings.py", f"{driver}DATABASES = {{'default': {config!r}}}\n")


def test_test_of_the_guide_passes(project):
    assert "Ran 1 test" in project.manage("test")


def test_two_workers_run_each_due_row_once(project, database_url, client):
    use_database(project, database_url)
    project.append("shop/tasks.py", COUNT)
    project.append("runs", "")
    project.manage("shell", "-c", DUE_ROWS)
    queue, runs = client.jobs("default"), project.folder / "runs"
    workers = [
        project.start(["fencepost_worker"], project.env, stdout=subprocess.DEVNULL) for _ in "ab"
    ]
    try:
        until_sync(lambda: len(queue.workers()) == 2, interval=0.05)
        until_sync(lambda: run_sync(read_queue(client, "default")).schedules, interval=0.05)
        project.manage("fencepost_jobs", "run", "default", SCHEDULER)  # It is the next minute.
        until_sync(lambda: len(runs.read_text().split()) >= 30, interval=0.05)
    finally:
        for worker in workers:
            worker.terminate()
        for worker in workers:
            worker.communicate()
    assert sorted(map(int, runs.read_text().split())) == list(range(30))
    assert (queue.count().ready, queue.count().dead) == (0, 0)


def test_migration_copies_the_rows_of_celery_beat(project):
    project.manage("migrate", "fencepost_schedules")
    with project.sql() as db:
        db.executescript(Path(__file__).with_name("celery_beat.sql").read_text("utf-8"))
    check_migration(project)


def check_migration(project):
    refusals = json.loads(
        project.manage("shell", "-v0", "-c", REFUSALS, NAMES=json.dumps([*UNSUPPORTED]))
    )
    for name, reason in UNSUPPORTED.items():
        assert re.search(f"'{name}'.*{reason}", refusals[name])
    project.manage("migrate", "shop")
    assert json.loads(project.manage("shell", "-c", COPIED).splitlines()[-1]) == EXPECTED
