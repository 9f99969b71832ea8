"""A caller's transaction in other kinds of process: with greenlets, forks or the last release."""

import subprocess
import sys

from support.releases import PREVIOUS_RELEASE, release_env

SITE = """
import sys, django
from django.conf import settings
from django.db import connection, transaction
from fencepost import Client

database = {"ENGINE": "django.db.backends.sqlite3", "NAME": sys.argv[3], "OPTIONS": {"timeout": 60}}
settings.configure(DATABASES={"default": database})
django.setup()
client = Client.from_url(sys.argv[1], namespace=sys.argv[2])
cache = client.cache("notes")

def run(statement, *values):
    return connection.cursor().execute(statement, values or None).fetchall()

def write(text):
    run("INSERT INTO notes VALUES (%s)", text)

run("CREATE TABLE IF NOT EXISTS notes (text TEXT)")
"""
GREENLETS = """
import gevent, gevent.event

def save_many(batch):
    for entry in batch:
        write(entry.value)

client._services.auto_flush_writes = False  # On a slow machine, it would save the fillers.
writer = client.cache("drafts", shards=1).behind(save_many, gate=None, max_dirty=40)
filler = client.cache("drafts", shards=1).behind(save_many, gate=None)
for key in range(30):
    filler.set(key, "filler")
writer.set(0, "filler")
began, other_has_ended = gevent.event.Event(), gevent.event.Event()

def failing_request():
    with transaction.atomic():
        writer.set("failing", "later")
        began.set()
        other_has_ended.wait()
        cache.write_through("failing", "undone", write)
        transaction.set_rollback(True)
    connection.close()

def other_request():
    began.wait()
    writer.set("other", "at once")
    with transaction.atomic():
        cache.write_through("other", "committed", write)
        assert cache.refresh("other", lambda: "old").published
    assert cache.peek("other") is None
    other_has_ended.set()
    connection.close()

gevent.joinall([gevent.spawn(failing_request), gevent.spawn(other_request)], raise_error=True)
assert run("SELECT * FROM notes") == [("at once",), ("committed",), ("later",)]
assert (cache.peek("failing"), cache.peek("other")) == (None, None)
assert "fencepost.integrations.django" not in sys.modules
"""
BESIDE = """
import subprocess

def in_the_last_release(code):
    subprocess.run([sys.executable, "-c", SITE + code, *sys.argv[1:]], env=OLD, check=True)

with transaction.atomic():
    cache.write_through("written", "new", write)
    cache.write_around("removed", lambda: write("new"))
    in_the_last_release('''
assert cache.get("written", lambda: "old") == "old"
assert cache.get("removed", lambda: "old") == cache.peek("removed").value == "old"
''')
in_the_last_release('''
assert (cache.peek("written"), cache.peek("removed")) == (None, None)
assert cache.write_through("written", "newer", write).published
''')
assert cache.peek("written").value == "newer"
"""
FORK = """
import os
from fencepost._transactions import django as atomic

with transaction.atomic():
    atomic.outside_transactions(lambda: print("the parent's", flush=True))
    if os.fork() == 0:
        atomic.outside_transactions(lambda: print("the child's", flush=True))
        connection.connect()
        os._exit(0)
    os.wait()
"""


def run(code, *arguments):
    result = subprocess.run(
        [sys.executable, "-c", code, *arguments], capture_output=True, text=True, timeout=200
    )
    assert (result.returncode, result.stderr) == (0, "")
    return result.stdout.splitlines()


def test_forked_child_neither_runs_nor_waits_for_its_parents_work(server_url, namespace, tmp_path):
    lines = run(SITE + FORK, server_url, namespace, tmp_path / "site.db")
    assert lines == ["the child's", "the parent's"]


def test_each_greenlet_has_its_own_transaction_without_the_integration(
    server_url, namespace, tmp_path
):
    patch = "from gevent import monkey; monkey.patch_all()"
    run(patch + SITE + GREENLETS, server_url, namespace, tmp_path / "site.db")


def test_last_release_shares_the_entries_of_an_open_transaction(server_url, namespace, tmp_path):
    path = release_env(PREVIOUS_RELEASE)["PYTHONPATH"]
    names = f"import os; SITE = {SITE!r}; OLD = os.environ | {{'PYTHONPATH': {path!r}}}"
    run(names + SITE + BESIDE, server_url, namespace, tmp_path / "site.db")
