"""The ``fencepost jobs`` commands."""

from __future__ import annotations

import json
import os
import secrets
import shlex
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import click
import pytest
from click.testing import CliRunner, Result

from fencepost import Client
from fencepost._core.keys import job_keys
from fencepost.cli import jobs as job_commands
from fencepost.cli import jobs_queue, main
from fencepost.jobs import PREVIOUS, Backoff, RateLimit, listing, protocol
from fencepost.jobs.encoding.record import with_metadata
from fencepost.jobs.protocol import WorkerIdentity
from fencepost.operations import jobs as job_queries
from support import preloaded
from support.until import until_sync
from support.worlds.jobs import QueueDriver


@pytest.fixture
def client(server_url: str) -> Iterator[Client]:
    # The namespace contains glob characters.
    with Client.from_url(server_url, namespace=f"t[{secrets.token_hex(4)}]*") as client:
        yield client


@pytest.fixture
def run(client: Client, server_url: str) -> Any:
    def launch(*args: str, json: bool = False, answer: str | None = None) -> Result:
        where = ["--url", server_url, "--namespace", client.namespace]
        command = ["jobs", *where, *(["--json"] if json else []), *args]
        return CliRunner().invoke(main, command, input=answer)

    return launch


class Mail:
    def __init__(self, client: Client) -> None:
        self.jobs = client.jobs("ma:il", history=100)

        @self.jobs.job(retries=0)
        def welcome(user: int, greeting: str = "hello") -> None:
            if user == 13:
                raise ValueError("no such user")

        self.welcome = welcome

    def work(self) -> None:
        self.jobs.worker(name="w1").run(burst=True, signals=False)


@pytest.fixture
def mail(client: Client) -> Mail:
    return Mail(client)


def test_one_customers_job_is_found_and_shown_whole(run: Any, mail: Mail) -> None:
    greeting = "x" * 500 + "ann@example.org=\x1b[2J"
    mail.welcome.send(1)
    job = mail.welcome.send(2, greeting=greeting)
    [row] = json.loads(run("list", "ma:il", "--match", "ann@", json=True).stdout)
    assert row["id"] == job.id
    assert f"welcome(2, greeting={greeting!r})" in run("show", "ma:il", job.id).stdout
    row = json.loads(run("show", "ma:il", job.id, json=True).stdout)
    assert (row["task"], row["args"], row["kwargs"]) == ("welcome", [2], {"greeting": greeting})
    mail.work()
    row = json.loads(run("show", "ma:il", job.id, json=True).stdout)
    assert (row["task"], row["args"]) == ("welcome", None)
    assert f"{job.id} welcome done by w1:" in run("history", "ma:il", "--task", "welcome").stdout
    assert "no attempts of task 'other'" in run("history", "ma:il", "--task", "other").stdout


def test_show_reports_a_job_whose_arguments_are_nested_deeply(run: Any, mail: Mail) -> None:
    tree: list[Any] = []
    for _ in range(600):
        tree = [tree]
    job = mail.jobs.task("render").send(tree)
    row = json.loads(run("show", "ma:il", job.id, json=True).stdout)
    assert (row["state"], row["task"]) == ("ready", "render")


def test_show_prints_arguments_that_json_lacks(run: Any, mail: Mail) -> None:
    job = mail.jobs.task("odd").send({(1, 2): b"\xff", None: float("nan")}, datetime.now(UTC))
    assert json.loads(run("show", "ma:il", job.id, json=True).stdout)["state"] == "ready"


@pytest.mark.parametrize("action", ["--replay", "--discard"])
def test_only_the_selected_dead_jobs_change(run: Any, mail: Mail, action: str) -> None:
    mail.jobs.job(name="charge", retries=0)(lambda name: 1 / 0).send("ann@")
    for name in ("ann@", "joann@", "hugo"):
        mail.welcome.send(13, name)
    mail.work()
    assert "jobs dead ma:il" in run("retry", "ma:il", "--task", "welcome").stderr
    for option in ("--task", "--match"):
        assert run("dead", "ma:il", action, "--all", option, "").exit_code == 2
    run("dead", "ma:il", action, "--all", "--limit", "1", "--task", "welcome", "--match", "ann@")
    assert {job.args for job in mail.jobs.dead.list()} == {("ann@",), (13, "hugo")}


@pytest.mark.parametrize("kind", ["ready", "limited", "overdue"])
def test_retry_leaves_a_job_in_its_place(run: Any, client: Client, kind: str) -> None:
    queue = client.jobs("x")
    task = queue.task("export", concurrency=1 if kind == "limited" else None)
    first = task.after(3600 if kind == "overdue" else 0).send()
    second = task.send()
    if kind == "overdue":
        QueueDriver(client).make_due(first.id)
    assert run("retry", "x", first.id).exit_code == 0
    assert [job.id for job in queue.list_jobs()] == [first.id, second.id]
    first.move(seconds=0)  # Control: a plain move loses the place.
    assert [job.id for job in queue.list_jobs()] == [second.id, first.id]


@pytest.mark.parametrize("protected", [True, False])
def test_retry_restarts_a_relative_expiry(
    run: Any, mail: Mail, monkeypatch: Any, protected: bool
) -> None:
    if not protected:
        monkeypatch.setattr(job_queries, "_expiry_follows_due_time", lambda *_: False)
    job = mail.welcome.expires(3600).send(1)
    job.move(at=datetime(2020, 1, 1, tzinfo=UTC))
    result = run("retry", "ma:il", job.id)
    assert (result.exit_code, result.stdout) == (0, f"{job.id}: ready\n")
    mail.work()
    assert job.status().state == ("done" if protected else "cancelled")


def test_a_stuck_queue_is_seen(run: Any, mail: Mail) -> None:
    assert mail.jobs.binding.client.namespace in run().output
    mail.welcome.send(7)
    assert "1 ready, 0 due, 0 running" in run().output
    assert "STUCK: no worker has polled" in run().output
    mail.jobs.pause()
    assert "STUCK: it is paused" in run("stats", "ma:il").output
    mail.jobs.resume()
    mail.work()
    result = run("stats", "ma:il").output
    assert result.startswith("ma:il: 0 ready, 0 due, 0 running\n  worker w1:")
    mail.welcome.after(days=1).send(7)
    [row] = json.loads(run(json=True).output)
    assert (row["due"], row["overdue"], row["stuck"], len(row["workers"])) == (1, 0, "", 1)


def test_foreign_key_does_not_hide_other_queues(run: Any, client: Client, mail: Mail) -> None:
    client.command("SET", job_keys(client.namespace, "x").head, "theirs")
    mail.welcome.send(7)
    result = run()
    assert (result.exit_code, result.stdout.splitlines()[0][:14]) == (0, "ma:il: 1 ready")
    assert "WRONGTYPE" in result.stderr


def test_a_late_queue_can_be_watched(run: Any, client: Client, mail: Mail) -> None:
    assert run("stats", "ma:il", "--max-late", "1m").exit_code == 1  # The queue is unknown.
    mail.welcome.send(7)
    assert run("stats", "ma:il", "--max-late", "10m").exit_code == 0
    handle = mail.welcome.send(8)
    ready = mail.jobs.binding.context.keys.ready
    client.command("ZINCRBY", ready, -120_000, handle.id)
    assert run("stats", "ma:il", "--max-late", "60").exit_code == 2
    assert "s late" in run("stats", "ma:il").output


def test_jobs_are_listed_and_shown(run: Any, mail: Mail) -> None:
    assert mail.jobs.binding.client.namespace in run("list", "ma:il").output
    due = mail.welcome.after(hours=1).send(1)
    mail.welcome.named("the 13th").send(13, greeting="g" * 100)
    mail.work()
    ready = mail.welcome.send(2)
    lines = run("list", "ma:il").output.splitlines()
    ids = [due.id, ready.id, "'the 13th'"]  # The id is quoted for the shell.
    assert [line.partition(" welcome(")[0] for line in lines] == ids
    assert f"{ready.id} welcome(2) ready since 20" in lines[1]
    assert "1 failed: ValueError: no such user" in lines[2]
    assert "…" in lines[2]
    assert run("list", "ma:il", "--state", "due").output.count("\n") == 1
    rows = json.loads(run("list", "ma:il", json=True).output)
    assert [row["state"] for row in rows] == ["due", "ready", "dead"]
    result = run("show", "ma:il", "the 13th")
    assert result.exit_code == 0
    head, added, failed, *traceback = result.output.splitlines()
    assert "in welcome" in "".join(traceback)
    assert head.startswith("the 13th: dead at 20")
    assert " added, due " in added
    assert " failed, given up by w1:" in failed
    assert " s late" in failed
    assert run("show", "ma:il", "nobody").exit_code == 1
    assert json.loads(run("show", "ma:il", due.id, json=True).output)["state"] == "due"


def test_jobs_are_run_again_moved_and_cancelled(run: Any, mail: Mail) -> None:
    dead, due = mail.welcome.send(13), mail.welcome.after(hours=1).send(1)
    mail.work()
    result = run("retry", "ma:il", dead.id, due.id)
    assert (result.exit_code, result.output.count(": ready")) == (0, 2)
    assert (dead.status().state, due.status().state) == ("ready", "ready")
    assert run("move", "ma:il", due.id, "--in", "60").exit_code == 0
    assert due.status().state == "due"
    assert run("move", "ma:il", due.id, "--at", "2090-01-01T00:00:00+00:00").exit_code == 0
    assert run("move", "ma:il", due.id, "--at", "2090-01-01T00:00:00").exit_code == 1
    assert run("move", "ma:il", due.id, "--at", "soon").exit_code == 2
    assert run("move", "ma:il", due.id).exit_code == 2
    assert run("cancel", "ma:il", due.id).output == f"{due.id}: cancelled\n"
    assert run("cancel", "ma:il", due.id).exit_code == 1
    assert run("retry", "ma:il", due.id).exit_code == 1
    assert run("move", "ma:il", due.id, "--in", "1").exit_code == 1


def test_dead_jobs_are_replayed_or_discarded(run: Any, mail: Mail) -> None:
    for _ in range(3):
        mail.welcome.send(13)
    mail.work()
    assert run("dead", "ma:il").output.count("ValueError: no such user") == 3
    assert run("dead", "ma:il", "--limit", "1", "--discard").stdout.endswith("1 discarded\n")
    assert run("dead", "ma:il", "--replay").output.endswith("2 replayed\n")
    assert json.loads(run("dead", "ma:il", json=True).output) == []
    assert mail.jobs.count().ready == 2
    assert run("dead", "ma:il", "--replay", "--discard").exit_code == 2


def test_replay_reports_the_remaining_dead_jobs_or_takes_all(run: Any, mail: Mail) -> None:
    mail.jobs.add_many([mail.welcome.message(13) for _ in range(150)])
    mail.work()
    assert "130 other jobs are dead; pass --all" in run("dead", "ma:il", "--replay").stderr
    assert run("dead", "ma:il", "--replay", "--all").output.endswith("130 replayed\n")
    assert (mail.jobs.count().ready, mail.jobs.count().dead) == (150, 0)


def test_stats_name_the_limit_that_holds_jobs(run: Any, client: Client) -> None:
    queue, rate = client.jobs("q"), RateLimit(1, per=3600, key=lambda host: host)
    task = queue.job(name="get", rate_limit=rate, concurrency=5)(lambda host: None)
    queue.add_many([task.message("a:\x1b") for _ in range(3)])
    assert "limit" not in run("stats", "q").output
    queue.worker().run(burst=True, signals=False)
    assert "up to 2 wait for a limit: get[a:\\x1b] (1 per 3600 s)" in run("stats", "q").output


def test_purge_deletes_waiting_jobs_after_a_confirmation(run: Any, client: Client) -> None:
    queue = client.jobs("q")
    limited = queue.job(name="limited", concurrency=1, key=lambda n: n)(lambda n: None)
    running, plain = limited.send(-1), queue.task("plain")
    QueueDriver(client, name="q").take(WorkerIdentity("a"))
    queue.add_many([task.message(n) for task in (limited, plain) for n in range(300)])
    queue.add_many([limited.after(60).message(-2), plain.after(60).message()])
    refused = run("purge", "q")
    assert (refused.exit_code, "600 ready and 2 delayed" in refused.output) == (1, True)
    assert run("purge", "q", "--task", "limited", "--keep-delayed", "-y").stdout == "300 deleted\n"
    assert limited.send(0).verdict == "created"
    assert queue.purge() == 303
    assert (queue.count().ready, queue.count().due, running.status().state) == (0, 0, "running")
    assert not client.command("EXISTS", queue.binding.context.keys.waiting)


def test_purge_spares_jobs_that_arrive_during_its_question(
    run: Any, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    queue = client.jobs("q")
    task = queue.task("plain")
    queue.add_many([task.after(60).message(), *(task.message(n) for n in range(1200))])
    gone = task.send()

    def confirm(*args: object, **options: object) -> None:
        gone.cancel()
        queue.add_many([task.named("late").message(), task.after(60).message()])

    monkeypatch.setattr("click.confirm", confirm)
    assert run("purge", "q").stdout == "1201 deleted\n"
    assert ([job.id for job in queue.list_jobs("ready")], queue.count().due) == (["late"], 1)


def test_purge_spares_a_replaced_job_but_not_one_that_has_failed_meanwhile(
    run: Any, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    queue = client.jobs("q")
    task = queue.job(name="fails", backoff=Backoff(600, cap=600))(lambda n: 1 / 0)
    moment = datetime(2090, 1, 1, tzinfo=UTC)
    failing = task.send(0)
    old = [task.named(id).at(moment).send(1) for id in ("call", "time")]

    def confirm(*args: object, **options: object) -> None:
        assert all(job.cancel() for job in old)
        task.named("call").at(moment).send(2)
        task.named("time").after(600).send(1)
        with queue.worker():
            until_sync(lambda: failing.status().state == "due", interval=0.01)

    monkeypatch.setattr("click.confirm", confirm)
    assert run("purge", "q").stdout == "1 deleted\n"
    assert {job.id for job in queue.list_jobs("due")} == {"call", "time"}


@pytest.mark.parametrize("action", ["--discard", "--replay"])
def test_dead_spares_a_job_that_dies_after_the_listing(
    run: Any, client: Client, monkeypatch: pytest.MonkeyPatch, action: str
) -> None:
    queue = client.jobs("q")
    task = queue.job(name="fails", retries=0)(lambda: 1 / 0)

    def die(*args: object) -> None:
        queue.dead.discard("a")
        task.named("a").send()
        queue.worker().run(burst=True, signals=False)

    die()
    monkeypatch.setattr("fencepost.cli.jobs.require_one_call", die)
    assert run("dead", "q", action).stdout.splitlines()[-1].startswith("0 ")
    assert queue.count().dead == 1


def test_health_shows_long_running_jobs_and_still_succeeds(run: Any, mail: Mail) -> None:
    handle = mail.welcome.send(7)
    QueueDriver(mail.jobs.binding.client, name="ma:il").take(WorkerIdentity("w:1"))
    assert handle.id not in run("health", "ma:il", "--name", "w").output
    args = ("health", "ma:il", "--name", "w", "--long-run", "0.001")
    until_sync(lambda: f"job {handle.id} has run for" in run(*args).output)
    assert run(*args).exit_code == 0


@pytest.mark.usefixtures("empty_folder")
def test_usage_errors_are_one_line() -> None:
    invoke = CliRunner().invoke
    assert invoke(main, ["jobs", "--url", "nonsense://"]).output.startswith("Error: ")
    result = invoke(main, ["jobs"], env={"FENCEPOST_URL": ""})
    assert (result.exit_code, "--url" in result.output) == (2, True)
    for app, why in (
        ("mail", "package.module:name"),
        ("no_such_module:mail", "there is no module"),
        ("json:nothing", "'nothing'"),
        ("json:dumps", "function"),
    ):
        result = invoke(main, ["jobs", "work", app])
        assert (result.exit_code, why in result.output) == (2, True), result.output


# -- work, as a process

APP = """
import asyncio, os, signal, threading
from fencepost import AsyncClient, Client

client = AsyncClient.from_url(os.environ["FENCEPOST_URL"], namespace=os.environ["NAMESPACE"])
mail = client.jobs("mail")
bills = Client.from_url(os.environ["FENCEPOST_URL"], namespace=os.environ["NAMESPACE"]).jobs("bills")

@mail.job()
async def welcome(user: int) -> None:
    if user < 0:
        await asyncio.Event().wait()

@bills.job()
def bill(order: int) -> int:
    if order < 0:
        threading.Event().wait()
    return 100 // order

@bills.job(name="signal")
def receive_signal() -> None:
    signal.raise_signal(signal.SIGTERM)
"""


@pytest.fixture
def start(tmp_path: Path, server_url: str, namespace: str) -> Iterator[Any]:
    (tmp_path / "shopapp.py").write_text(APP)
    begun: list[subprocess.Popen[str]] = []

    def launch(*args: str) -> subprocess.Popen[str]:
        environment = {**os.environ, "FENCEPOST_URL": server_url, "NAMESPACE": namespace}
        process = preloaded.WORKER.popen(
            [sys.executable, "-m", "fencepost.cli", "jobs", "work", *args],
            cwd=tmp_path,
            env=environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        begun.append(process)
        return process

    yield launch
    for process in begun:
        process.kill()
        process.communicate()


def test_work_runs_the_queues_of_an_application(
    start: Any, server_url: str, namespace: str
) -> None:
    with Client.from_url(server_url, namespace=namespace) as client:
        mail, bills = client.jobs("mail"), client.jobs("bills")
        welcome = mail.job(name="welcome")(lambda user: None)
        bill = bills.job(name="bill")(lambda order: None)
        mail.add_many([welcome.message(n) for n in range(5)])
        handle, fails = bill.send(7), bill.send(0)
        output, _ = start("shopapp:mail", "shopapp:bills", "--burst", "-v2").communicate(
            timeout=120
        )
        assert f"job {handle.id} of bill took 0." in output
        assert "working on mail: welcome\nworking on bills: bill, signal\n" in output
        assert "mail: 5 done, 0 failed" in output
        assert handle.result(wait=0) == 14
        # Each failed attempt is logged with its traceback.
        assert f"job {fails.id} of bill failed: ZeroDivisionError" in output
        assert "return 100 // order" in output


@pytest.mark.parametrize("name", ["SIGTERM", "SIGHUP"])
def test_signal_drains_and_requeues(start, server_url, namespace, name):
    with Client.from_url(server_url, namespace=namespace) as client:
        mail = client.jobs("mail")
        welcome = mail.job(name="welcome")(lambda user: None)
        endless = welcome.send(-1)
        process = start("shopapp:mail", "--grace", "0.1", "--name", "w")
        until_sync(lambda: endless.status().state == "running")
        process.send_signal(signal.Signals[name])
        output, _ = process.communicate(timeout=120)
        assert process.returncode == 0, output
        # The job is ready at once, and the shutdown is not counted against it.
        status = endless.status()
        assert (status.state, status.counts.tries, status.counts.crashes) == ("ready", 0, 0)


def test_sigterm_stops_the_worker_if_another_thread_receives_it(start, server_url, namespace):
    with Client.from_url(server_url, namespace=namespace) as client:
        client.jobs("bills").job(name="signal")(lambda: None).send()
    process = start("shopapp:bills")
    output, _ = process.communicate(timeout=120)
    assert (process.returncode, "bills: 1 done" in output) == (0, True), output


def test_work_refuses_to_start_without_a_task(start, tmp_path, server_url, namespace, request):
    (tmp_path / "bare.py").write_text(APP.partition("@mail.job")[0])
    (tmp_path / "whole.py").write_text("from shopapp import mail")
    client = Client.from_url(server_url, namespace=namespace)
    request.addfinalizer(client.close)
    job = client.jobs("mail").task("welcome").send(1)
    process = start("bare:mail", "--burst")
    output, _ = process.communicate(timeout=120)
    assert (process.returncode, "no task is registered on bare:mail" in output) == (1, True), output
    assert job.status().state == "ready"
    output, _ = start("whole:mail", "bare:bills", "--burst").communicate(timeout=120)
    assert job.status().state == "done", output


def test_hung_thread_does_not_prevent_the_exit(start: Any, server_url: str, namespace: str) -> None:
    with Client.from_url(server_url, namespace=namespace) as client:
        stuck = client.jobs("bills").job(name="bill")(lambda order: None).send(-1)
        process = start("shopapp:bills", "--grace", "0.1")
        until_sync(lambda: stuck.status().state == "running")
        process.send_signal(signal.SIGTERM)
        output, _ = process.communicate(timeout=120)
        assert (process.returncode, "1 could not be stopped" in output) == (0, True), output
        # The job waits out its lease, and the shutdown does not count as a crash.
        status = stuck.status()
        assert (status.state, status.counts.crashes) == ("running", 0)


def test_startup_failure_is_reported_without_a_traceback(
    start: Any, server_url: str, namespace: str
) -> None:
    with Client.from_url(server_url, namespace=namespace) as client:
        client.command("SET", client.jobs("mail").binding.context.keys.ready, "somebody else's")
        process = start("shopapp:bills", "shopapp:mail")
        output, _ = process.communicate(timeout=120)
        assert process.returncode == 1
        assert "\nError: " in output
        assert "WRONGTYPE" in output
        assert "Traceback" not in output


def test_pause_resume_and_health(run: Any, mail: Mail) -> None:
    assert [run(command, "typo").exit_code for command in ("pause", "resume", "health")] == [1] * 3
    mail.work()
    for command, paused in (("pause", True), ("resume", False)):
        assert json.loads(run(command, "ma:il", json=True).output)["paused"] is paused
        assert mail.jobs.count().paused is paused
    probe = ("health", "ma:il", "--max-silence", "10m")
    assert [run(*probe, *name).exit_code for name in ((), ("--name", "w"), ("--name", "w1"))] == [
        1,
        1,
        0,
    ]
    mail.jobs.worker().run(burst=True)
    assert run(*probe).exit_code == 0
    until_sync(lambda: run("health", "ma:il", "--max-silence", "0").exit_code == 1)


def test_output_has_no_control_characters_and_json_has_real_values(run: Any, mail: Mail) -> None:
    text = "a=\x1b[2J\rb"

    @mail.jobs.job(name=text, retries=0)
    def fails(argument):
        raise ValueError(text)

    fails.named(text).send(text)
    done = mail.jobs.job()(lambda: {"total": 3}).send()
    mail.work()
    for command in (("list", "ma:il"), ("dead", "ma:il"), ("show", "ma:il", text)):
        output = run(*command).output
        assert "[2J" in output
        assert output.replace("\n", "").isprintable()
    assert json.loads(run("show", "ma:il", done.id, json=True).output)["outcome"] == {"total": 3}


def test_retry_all_runs_the_jobs_that_wait_for_a_retry(client, run):
    queue = client.jobs("q")
    divisors = [0, 1]
    job = queue.job(name="divide", backoff=Backoff(3600, cap=3600))(
        lambda: 1 / divisors.pop(0)
    ).send()
    queue.worker().run(burst=True, signals=False)
    assert run("retry", "q").exit_code == 2
    assert run("retry", "q", "--task", "other").output == "0 ready\n"
    assert run("retry", "q", "--all").output == "1 ready\n"
    queue.worker().run(burst=True, signals=False)
    assert job.result() == 1


def test_health_fails_until_a_hung_job_is_cancelled(client, run, monkeypatch):
    monkeypatch.setattr("fencepost.jobs.worker.attempts.MIN_HANG_TIME", 0)
    queue = client.jobs("q")
    proceed = threading.Event()
    declare = queue.job(name="hang", time_limit=0.01)
    job = declare(lambda: proceed.wait(120)).send()
    with queue.worker():
        try:
            until_sync(lambda: f"{job.id} is hung" in run("health", "q").output, interval=0.1)
            assert run("health", "q").exit_code == 1
            job.cancel(running=True)
            assert run("health", "q", "--max-silence", "1h").exit_code == 0
        finally:
            proceed.set()


def test_schedule_can_be_followed_and_run(client, run):
    queue = client.jobs("q")
    calls = []

    @queue.cron("@yearly", name="a: b", args=["sales"], result_ttl=0, backoff=Backoff(3600))
    def report(kind):
        calls.append(kind)
        if len(calls) == 1:
            raise OSError("no data")

    queue.worker().run(burst=True)
    assert "no result yet" in run("schedules", "q").output
    for expected in ("OSError: no data", "last run done"):
        assert run("run", "q", "a: b").exit_code == 0
        queue.worker().run(burst=True)
        assert expected in run("stats", "q").output
    [row] = json.loads(run("schedules", "q", json=True).output)
    assert (row["next_run"], calls) == (report.preview(1)[0].timestamp(), ["sales"] * 2)
    assert "has no schedule 'other'" in run("run", "q", "other").output
    run("run", "q", "a: b")
    QueueDriver(client, name="q").take(WorkerIdentity("busy"))
    until_sync(lambda: "already running" in run("run", "q", "a: b").output)


def test_removed_schedule_leaves_the_list(client, run):
    queue = client.jobs("q")
    key = queue.every(86_400 * 300, name="old")(lambda: None).schedule.key
    worker = queue.worker()
    worker.run(burst=True)
    keys = queue.binding.context.keys
    earlier = int(float(client.command("ZINCRBY", keys.schedules, -3_600_000, key)))
    client.command("ZADD", keys.alive, earlier, worker.name)
    client.command("HSET", keys.head, "schedule old", f"{earlier} {key}\n")
    assert "next run at" in run("schedules", "q").output  # Its worker may only be down.
    client.jobs("q").worker().run(burst=True)
    assert "no schedules" in run("schedules", "q").output


def test_replay_reports_an_expired_job(client, run, mail):
    job = mail.welcome.send(13)
    mail.work()
    bodies = mail.jobs.binding.context.keys.bodies
    record = with_metadata(client.command("HGET", bodies, job.id), expires="1")
    client.command("HSET", bodies, job.id, record)
    assert "expired" in run("retry", "ma:il", job.id).output
    assert "expired" in run("dead", "ma:il", "--replay", "--keep-expired").output
    assert job.status().state == "dead"
    assert "will cancel it" in run("dead", "ma:il", "--replay").output
    assert mail.jobs.count().dead == 0


@pytest.mark.parametrize("command", [["show", "x", "a"], ["list", "x"]])
def test_characters_that_stdout_lacks_are_escaped(
    client: Client, server_url: str, command: list[str]
) -> None:
    client.jobs("x").task("mail").named("a").send("Zoë 王")
    where = ["--url", server_url, "--namespace", client.namespace]
    result = CliRunner(charset="cp1252").invoke(main, ["jobs", *where, *command])
    assert result.exit_code == 0
    assert "Zoë \\u738b" in result.stdout


@pytest.mark.parametrize("events", [1, 200, 201])
def test_history_says_how_far_back_it_goes(run: Any, client: Client, events: int) -> None:
    lines = [f"A j{n} {(n + 1) * 86_400_000} 0" for n in range(events)]
    client.command("RPUSH", QueueDriver(client).keys.history, *lines)
    assert "goes back to 1970-01-02" in run("history", "x", "--task", "nightly").stderr


def test_dead_mentions_only_other_jobs_that_match(run: Any, mail: Mail) -> None:
    for name in ("ann@", "ann@", "bob@"):
        mail.welcome.send(13, name)
    mail.work()
    command = ("dead", "ma:il", "--match", "ann@", "--limit")
    assert run(*command, "2").stderr == ""
    assert "more dead jobs match" in run(*command, "1", "--discard").stderr
    assert mail.jobs.count().dead == 2
    assert run("dead", "ma:il", "--limit", "10000").exit_code == 0


@pytest.fixture
def hooks(client: Client) -> Any:
    """Return a queue with 12 retrying jobs and a planned one for each of two customers."""
    queue = client.jobs("hooks")

    @queue.job(backoff=Backoff(3600, cap=3600))
    def webhook(address: str) -> None:
        raise ConnectionError("no answer")

    for host in ("gone.example", "back.example"):
        queue.add_many(webhook.named(f"{host} {n}%").message(host) for n in range(12))
        webhook.after(hours=5).send(host)
    queue.worker().run(burst=True, signals=False)
    return queue


def test_one_customers_retries_are_run_and_anothers_cancelled(run: Any, hooks: Any) -> None:
    assert run("retry", "hooks", "--match", "back.example").output == "12 ready\n"
    assert {job.args for job in hooks.list_jobs("ready")} == {("back.example",)}
    command = ("cancel", "hooks", "--retrying", "--task", "webhook", "--match")
    refused = run(*command, "gone.example", answer="n\n")
    assert "and 2 more\nCancel 12 retrying jobs of queue 'hooks'" in refused.stderr
    assert (refused.exit_code, hooks.count().retrying) == (1, 24)
    assert run(*command, "gone.example", answer="y\n").stdout.endswith("12 cancelled\n")
    assert (hooks.count().ready, hooks.count().due) == (12, 2)
    report = json.loads(run(*command, "back.example", "--yes", json=True).output)
    assert report == {"queue": "hooks", "cancelled": 12, "skipped": 0}
    assert run("cancel", "hooks", "--retrying").output == "0 cancelled\n"
    assert (hooks.count().ready, hooks.count().due) == (0, 2)


def test_cancel_takes_only_the_jobs_that_it_counted(run: Any, hooks: Any, monkeypatch) -> None:
    def confirm_slowly(*args: Any, **options: Any) -> None:
        hooks.handle("gone.example 0%").move()
        hooks.task("webhook").send("gone.example")
        hooks.worker().run(burst=True, signals=False)

    monkeypatch.setattr(click, "confirm", confirm_slowly)
    result = run("cancel", "hooks", "--retrying", "--match", "gone.example")
    assert result.stdout.startswith("11 cancelled\n1 left alone")
    assert (result.exit_code, hooks.count().retrying) == (1, 14)


def test_retry_reports_skipped_jobs_in_its_json(run: Any, hooks: Any, monkeypatch) -> None:
    run_listed = protocol.run_listed

    def run_after_a_cancel(*args: Any) -> Any:
        hooks.handle("gone.example 0%").cancel()
        return run_listed(*args)

    monkeypatch.setattr(protocol, "run_listed", run_after_a_cancel)
    result = run("retry", "hooks", "--match", "gone.example", json=True)
    assert json.loads(result.output) == {"queue": "hooks", "retried": 11, "skipped": 1}
    result = run("retry", "hooks", "--all", json=True)
    assert json.loads(result.output) == {"queue": "hooks", "retried": 12}


@pytest.mark.parametrize(
    "line",
    [
        "cancel q",
        "cancel q id --retrying",
        "cancel q id --match a",
        "cancel q id --yes",
        "cancel q --task a",
        "cancel q --retrying --running",
        "cancel q --retrying --yes --match=",
        "retry q id --match a",
        "retry q --match=",
    ],
)
def test_ambiguous_selection_is_a_usage_error(run: Any, line: str) -> None:
    assert run(*line.split()).exit_code == 2


@pytest.mark.parametrize("command", ["list", "dead"])
def test_list_shows_the_match_and_a_call_that_selects(run: Any, mail: Mail, command: str) -> None:
    mail.welcome.send(13, greeting="x" * 99 + " joann@example.org")
    mail.welcome.send(13, "a=b")
    mail.work()
    output = run(command, "ma:il", "--match", "ann@example.org").output
    assert output.endswith("x joann@example.org'\n")
    for line in run(command, "ma:il").output.splitlines():
        call = line[line.index("welcome(") : line.index(" dead since")]
        [found] = run(command, "ma:il", "--match", call).output.splitlines()
        assert found.startswith(line)
        assert ("joann@" in found) == ("…" in call)


@pytest.mark.parametrize(
    ("retries", "line"),
    [(1, "retry"), (1, "cancel --retrying --yes"), (0, "dead --discard --limit 1")],
)
def test_shortened_call_of_several_customers_changes_nothing(run, client, retries, line) -> None:
    queue = client.jobs("hooks")

    @queue.job(retries=retries, backoff=Backoff(3600, cap=3600))
    def hook(address: str) -> None:
        raise ConnectionError

    for customer in ("ann", "bob"):
        hook.send("x" * 50 + customer)
    queue.worker().run(burst=True, signals=False)
    command, *options = line.split()
    result = run(command, "hooks", *options, "--match", f"hook('{'x' * 38}…)")
    assert (result.exit_code, "stands for 2 different ones" in result.stderr) == (1, True)
    assert queue.count().due + queue.count().dead == 2
    run(command, "hooks", *options, "--match", f"hook('{'x' * 50}ann')")
    assert queue.count().due + queue.count().dead == 1


def test_task_beyond_the_sample_is_not_called_unknown(run, client, monkeypatch) -> None:
    monkeypatch.setattr(listing, "_SAMPLE", 2)
    monkeypatch.setattr(jobs_queue, "is_interactive", lambda: True)
    for task in ("bulk", "bulk", "bulk", "receipt"):
        client.jobs("shop").task(task).send()
    assert run("dead", "shop", "--task", "receipt").stderr == ""
    assert "closest names" in run("dead", "shop", "--task", "reciept").stderr


def test_script_gets_no_note_about_a_task_that_leaves_no_trace(run, mail, monkeypatch) -> None:
    mail.jobs.task("blog.send_invoice").after(hours=1).send()
    mail.work()
    monkeypatch.setattr(listing, "Search", None)  # Nor may the command read the waiting jobs.
    result = run("dead", "ma:il", "--task", "blog.send_mail")
    assert (result.exit_code, result.stderr) == (0, "")


@pytest.mark.parametrize(
    ("line", "exit_code"),
    [("list", 0), ("dead", 0), ("schedules", 0), ("show id", 1), ("cancel id", 1), ("retry id", 1)],
)
def test_unknown_queue_is_named(run: Any, mail: Mail, line: str, exit_code: int) -> None:
    mail.work()
    command, *ids = line.split()
    for queue in ("ma:il", "mial"):
        result = run(command, queue, *ids)
        assert ("there is no queue" in result.stderr) == (queue == "mial")
        assert result.exit_code == exit_code


@pytest.mark.parametrize(
    "line", ["list", "dead", "history", "purge --yes", "cancel --retrying", "retry --match a"]
)
def test_unknown_task_is_named(run: Any, mail: Mail, line: str) -> None:
    mail.jobs.task("other").after(hours=1).send()
    mail.work()
    command, *options = line.split()
    result = run(command, "ma:il", *options, "--task", "welcom")
    assert "task 'welcom' was found; the closest names are welcome, other" in result.stderr
    assert (result.exit_code, "history=N" in result.output) == (0, False)
    assert "closest" not in run(command, "ma:il", *options, "--task", "welcome").output


def test_job_that_dies_again_is_not_called_another_job(run: Any, mail: Mail, monkeypatch) -> None:
    replay = job_commands.replay_dead

    async def replay_and_work(*args: Any) -> Any:
        result = await replay(*args)
        mail.work()
        return result

    mail.welcome.send(13)
    mail.work()
    monkeypatch.setattr(job_commands, "replay_dead", replay_and_work)
    assert run("dead", "ma:il", "--replay").output.endswith("1 replayed\n")
    assert mail.jobs.count().dead == 1


def test_show_calls_a_stage_unsent_that_could_not_be_sent(client, run):
    queue = client.jobs("import")
    large = queue.job(name="large")(lambda _: "x" * 70_000)
    chain = queue.chain.send(large.message(1), large.message(PREVIOUS))
    queue.worker().run(burst=True)
    assert "stage 2 of 2: 1 unsent" in run("show", "import", chain.id).output


def test_show_follows_a_chain_to_its_failed_step(client, run):
    queue = client.jobs("my import")
    count = queue.job(name="count", retries=0)(lambda part: 1 // part)
    parts = [count.message(part) for part in range(150, -1, -1)]
    chain = queue.chain.send(count.message(1), parts, count.message(1), on_failure=count.message(1))
    queue.worker().run(burst=True)

    lines = run("show", "my import", chain.id).output.splitlines()
    assert lines[1:3] == [
        "  fencepost.chain('stage 2 of 3', '151 x count')",
        "  stage 2 of 3: 1 dead, 150 done",
    ]
    assert "count dead: ZeroDivisionError" in lines[3]
    assert lines[103:105] == ["    and 51 more steps", "  on_failure:"]
    step = run("show", *shlex.split(lines[3])[:2]).output
    assert f"count(0)\n  a step of chain 'my import' {chain.id}\n" in step
    report = json.loads(run("show", "my import", chain.id, json=True).output)["chain"]
    assert report["stages"] == ["count", "151 x count", "count"]
