"""``fencepost doctor`` names stuck jobs, schedules, outbox rows and locks, and spares healthy ones."""

import json
from dataclasses import replace

import pytest
from click.testing import CliRunner
from sqlalchemy import create_engine, update

from fencepost import Client, ServerError
from fencepost._core.keys import job_keys, lock_keys
from fencepost._core.port import run_sync
from fencepost.cli import main
from fencepost.doctor.deployment import check_servers
from fencepost.doctor.findings import Finding, make_report, symptom
from fencepost.jobs import outbox, protocol
from fencepost.jobs.cron import registry
from fencepost.jobs.outbox import tables
from fencepost.operations import locks, queues
from support.servers.valkey import ServerProcess
from support.worlds.jobs import make_job
from support.worlds.staged_queue import HOUR, StagedQueue

pytestmark = pytest.mark.usefixtures("empty_folder")


@pytest.fixture(scope="module")
def server_url():
    """A private server, whose address includes the database number."""
    with ServerProcess("valkey", "--maxmemory", "200mb", aof="everysec", port=0) as server:
        yield server.url


@pytest.fixture
def run(client, server_url):
    client.command("FLUSHALL")
    where = ["--url", server_url, "--namespace", client.namespace]
    return lambda *args: CliRunner().invoke(main, [*args, *where], catch_exceptions=False)


@pytest.fixture
def stuck(run):
    return lambda *args: run("doctor", *args).output.partition("Stuck work:\n")[2]


@pytest.fixture
def queue(client, run):
    return StagedQueue(client)


def test_stuck_work_is_a_note_until_it_exceeds_max_late(queue, run):
    queue.add_late()
    result = run("doctor", "--feature", "jobs")
    assert "Stuck work:" in result.output.splitlines()[-4]
    for limit, level in (([], "note"), (["--max-late=1d"], "note"), (["--max-late=5m"], "warning")):
        report = json.loads(run("doctor", "--json", *limit).output)
        [finding] = [each for each in report["findings"] if each["check"] == "stuck"]
        assert (report["ok"], finding["level"]) == (True, level)
        assert finding.keys() == {"level", "check", "text", "fix", "features", "node"}
    assert "stuck" not in run("doctor", "--max-late=5m", "--feature", "cache").output


def test_report_shows_the_worst_few_and_counts_the_rest():
    symptoms = [symptom("queues", age, f"age {age}", "Start it.") for age in range(1, 216)]
    report = make_report(symptoms, "fp", strict=True)
    texts = ["age 215", "age 214", "age 213", "More queues: 197."]
    assert (report.ok, [finding.text for finding in report.findings]) == (True, texts)
    assert not make_report(symptoms, "fp", strict=True, max_late=214).ok
    assert not make_report(symptoms[:5], "fp").findings
    assert not make_report(symptoms[:5], "fp", strict=True, max_late=4).ok


@pytest.mark.parametrize("offset", [HOUR, -HOUR])
def test_queue_without_a_worker_names_the_live_workers(client, server_url, queue, stuck, offset):
    StagedQueue(client, "outgoing").polled(offset)
    with Client.from_url(server_url, namespace="blog:site") as other:
        StagedQueue(other).polled(offset)
    assert not stuck()
    queue.add_late()
    text = stuck()
    assert "Queue 'mail': 1 ready" in text
    assert ("poll only 'outgoing'" in text) == ("namespace 'blog:site'" in text) == (offset > 0)


def test_paused_queue_is_named_only_while_jobs_wait(client, queue, stuck):
    client.jobs("mail").pause()
    assert not stuck()
    queue.add_late()
    assert f"`fencepost jobs resume mail --url URL --namespace {client.namespace}`" in stuck()


def test_late_queue_that_moves_names_the_task_of_most_sampled_jobs(queue, stuck):
    queue.start("recent", HOUR)
    queue.polled()
    assert not stuck()
    queue.add(*[make_job(f"first{number}", str(queue.now - HOUR)) for number in range(30)])
    sender = queue.client.jobs("mail")
    bulk = sender.job(name="resize")(lambda: None)
    sender.add_many([bulk.message() for _ in range(170)])
    assert "The task 'resize' has 17 of 20 sampled jobs" in stuck()


def test_server_that_rejects_writes_explains_the_missing_worker(client, queue, run, stuck):
    queue.add_late()
    assert "Start a worker" in stuck()
    client.command("CONFIG", "SET", "min-replicas-to-write", 1)
    try:
        text = run("doctor").output
    finally:
        client.command("CONFIG", "SET", "min-replicas-to-write", 0)
    assert "Start a worker" not in text
    assert "Restore a replica" in text.splitlines()[-2]


def test_text_ends_with_the_likeliest_cause_and_json_starts_with_the_worst():
    order = [
        ("ok", "version"),
        ("warning", "memory"),
        ("note", "stuck"),
        ("warning", "backlog"),
        ("note", "locked"),
        ("danger", "eviction"),
        ("danger", "connection"),
    ]
    report = make_report([Finding(*each, "text") for each in reversed(order)], "fp")
    lines = report.lines(lambda _, label: label)
    assert [tuple(line.split()[:2]) for line in lines if line.endswith("text")] == order
    assert [each.level for each in report.findings[:3]] == ["danger", "danger", "warning"]


def test_late_jobs_name_the_oldest_running_job_unless_one_started_recently(queue, stuck):
    queue.start("hung")
    queue.polled()
    assert not stuck()
    queue.start("recent", HOUR)
    queue.add_late()
    queue.polled()
    assert stuck("--max-late=5m").startswith("note     late ")
    run_sync(protocol.cancel(queue.io, queue.queue, "recent", running=True))
    assert "ago on web1" in (text := stuck())
    assert "jobs show mail hung" in text
    run_sync(protocol.cancel(queue.io, queue.queue, "hung", running=True))
    assert "no job runs" in stuck()


@pytest.mark.parametrize(("limit", "blocked"), [("c:t:ann:1:0", True), ("r:t::1:86400000", False)])
def test_long_job_is_blamed_for_a_concurrency_limit_only(queue, stuck, limit, blocked):
    queue.start("hung", limits=limit)
    queue.add_late(limits=limit)
    assert not queue.take(queue.worker)
    queue.polled()
    text = stuck()
    assert ("jobs show mail hung" in text) == ("limits: 't (1 at once)'" in text) == blocked


def test_running_job_of_a_silent_worker_is_named(queue, stuck):
    queue.start("lost")
    queue.polled(-HOUR)
    assert "1 running, but no worker polls" in stuck()


def test_error_is_one_escaped_line_without_sql_and_stays_a_note(queue, stuck):
    queue.end("a", "R", "OperationalError: gone\n\x1b[2J\n[SQL: secret]\x1etraceback")
    line, fix, _ = stuck("--max-late=0").splitlines()
    assert line.startswith("note")
    assert "Task 'task' failed" in line
    assert line.endswith(r"OperationalError: gone\n\x1b[2J")
    assert "jobs show mail a" in fix


def test_error_omits_paths_passwords_and_the_values_of_a_key(queue, stuck):
    words = {
        "https://bot:p@s/s@api/x": "***",
        "https://api:8443/hooks/T0/secret": "https://api:8443/***",
        "https://api?api-key=secret": "https://api?***",
        "https://api": "https://api",
        "/bot1:secret/send": "***",
        "/x?t=secret&to=https://api": "***",
        "Pool(host='api',": "Pool(host='api'***",
        "'--password=secret']": "***",
        "'ann@example.org'": "***",
        "disk I/O error": "disk I/O error",
    }
    queue.end("a", "R", f"OSError: {' '.join(words)}\nDETAIL:  Key (name)=(ann lee)")
    assert stuck().splitlines()[0].endswith(f"OSError: {' '.join(words.values())}")


def test_late_jobs_name_a_silent_worker(queue, stuck):
    queue.polled(-HOUR // 2)
    queue.add_late()
    assert "Its last worker, web1, has ended or is frozen" in stuck()


def test_lost_job_is_found_behind_delayed_jobs(client, queue, stuck):
    queue.add(*[make_job(f"later{number}", f"+{HOUR}") for number in range(60)])
    queue.end("a", "K", "its process was killed")
    client.command("HDEL", queue.keys.head, "error")  # A lost worker stores none.
    assert "Task 'task' failed: its process was killed" in stuck()


def test_requested_retries_and_old_deaths_are_not_failures(client, queue, stuck):
    queue.end("a", "R", "Retry: later")
    queue.end("b", "S", "snoozed")
    queue.end("c", "X", "ValueError: no address")
    assert "no address" in stuck()
    client.command("ZADD", queue.keys.dead, queue.now - 25 * HOUR, "c")
    assert not stuck()


@pytest.mark.parametrize("is_current", [True, False])
def test_unknown_task_comes_first_and_replaces_an_outdated_error(queue, run, stuck, is_current):
    queue.end("a", "R", "OSError: slow bucket\x1eOSError: slow bucket")
    if not is_current:
        run_sync(protocol.cancel(queue.io, queue.queue, "a", running=False))
    queue.end("b", "U", "this worker has no task 'thumbnail'")
    for text in (stuck(), run("jobs", "stats", "mail").output):
        assert "cannot run: this worker has no task 'thumbnail'" in text
        assert ("slow bucket" in text) == is_current
    assert "jobs show mail b" in stuck()


def test_current_error_is_shown_beside_many_unknown_tasks(queue, run):
    for task in ("invite", "remind", "thank"):
        queue.end(task, "U", f"this worker has no task {task!r}")
    queue.end("a", "R", "OSError: smtp down\x1eTraceback: smtp down")
    text = run("jobs", "stats", "mail").output
    assert text.count("cannot run") == 3
    assert "Traceback: smtp down" in text


def test_user_who_may_not_run_scripts_lists_a_running_schedule(client, server_url, queue):
    unique = {"window": "r", "key": "digest"}
    queue.start("run", **unique)
    queue.schedule(60, checked=0, **unique)
    rules = ["on", ">secret", "~*", "+@read", "+@connection", "+time", "+info"]
    client.command("ACL", "SETUSER", "reader", *rules)
    where = [
        "--url",
        server_url.replace("://", "://reader:secret@"),
        "--namespace",
        client.namespace,
    ]
    result = CliRunner().invoke(main, ["jobs", "schedules", "mail", *where])
    assert (result.exit_code, "digest" in result.output) == (0, True), result.output


def test_other_error_about_a_running_schedule_is_not_hidden(queue, monkeypatch):
    async def status(*_):
        raise ServerError("WRONGTYPE the key is damaged")

    unique = {"window": "r", "key": "digest"}
    queue.start("run", **unique)
    queue.schedule(60, checked=0, **unique)
    monkeypatch.setattr(protocol, "status", status)
    with pytest.raises(ServerError, match="WRONGTYPE"):
        run_sync(registry.read(queue.io, queue.queue))


@pytest.mark.parametrize(
    ("window", "offset", "skips"), [("r", -HOUR, True), ("-", -HOUR, False), ("r", HOUR, False)]
)
def test_schedule_behind_a_long_run(queue, run, stuck, window, offset, skips):
    unique = {"window": window, "key": "digest" if window == "r" else "-"}
    queue.start("run", offset, **unique)
    queue.schedule(60, checked=0, **unique)
    queue.polled(0)
    for text in (stuck(), run("jobs", "schedules", "mail").output):
        assert ("runs are skipped" in text) == ("min on web1" in text) == skips


def test_pausing_a_retired_queue_ends_the_report_of_its_schedule(queue, run, stuck):
    queue.schedule(60, checked=-HOUR)
    queue.polled(-HOUR)
    assert "the schedule 'digest' is" in (text := stuck())
    assert "fencepost jobs pause mail" in text
    run("jobs", "pause", "mail")
    assert not stuck()


@pytest.mark.parametrize(("name", "reported"), [("export", True), ("election:boss", False)])
def test_lock_is_named_with_waiters_or_after_an_hour(client, stuck, name, reported):
    keys = lock_keys(client.namespace, name)
    since = int(client.port.server_ms()) - HOUR // 2
    client.command("SET", keys.lock, f"attempt 1 {since} host:42", "PX", HOUR)
    assert not stuck()
    client.command("SET", keys.lock, f"attempt 1 {since - HOUR} host:42", "PX", HOUR)
    assert ("by 'host:42'" in stuck()) == reported
    client.command("ZADD", keys.queue, 1, "waiter")
    assert ("1 waiting" in stuck()) == reported
    assert ("by 'host:42'" in stuck()) == reported


@pytest.mark.parametrize(("newest", "reported"), [(3600, True), (0, False)])
def test_semaphore_is_stuck_unless_a_permit_has_changed_hands(
    client, stuck, monkeypatch, newest, reported
):
    ages, describe = iter((7200, newest)), locks.holder_row

    def aged(kind, name, holder, now):
        age = next(ages)
        return replace(describe(kind, name, holder, now), since=now - age, held=age)

    monkeypatch.setattr(locks, "holder_row", aged)
    with (
        client.semaphore("pool", permits=2, ttl=3600),
        client.semaphore("pool", permits=2, ttl=3600),
    ):
        client.command("ZADD", lock_keys(client.namespace, "pool", "semaphore").queue, 1, "waiter")
        assert ("Semaphore 'pool': 1 waiting, held for 2 h" in stuck()) == reported


def test_unreadable_queue_hides_no_other(client, queue, run):
    client.command("SET", StagedQueue(client, "broken").keys.head, "text")
    queue.add_late()
    text = run("doctor").output
    assert "not checked for stuck work: 'broken'" in text
    assert "Queue 'mail'" in text


def test_stuck_queues_are_found_on_a_cluster(cluster, namespace):
    with Client.from_url(cluster.url, namespace=namespace, timeout=30) as client:
        for name in "abcd":
            StagedQueue(client, name).add_late()
    assert sum(found.check == "stuck" for found in check_servers(cluster.url, namespace)) == 4


def test_plain_url_of_a_cluster_gets_only_the_advice_to_change_it(cluster, namespace):
    findings = check_servers(cluster.url.replace("+cluster", "").partition(",")[0], namespace)
    [danger] = [found for found in findings if found.level == "danger"]
    assert danger.fix.startswith("Add +cluster to the URL's scheme")


def test_outbox_rows_name_their_sender(client, server_url, database_url, stuck):
    engine = create_engine(database_url)
    outbox.create_tables(engine)

    def report(url, namespace, **changes):
        with Client.from_url(url, namespace=namespace) as sender, engine.begin() as connection:
            connection.execute(tables.outbox.delete())
            outbox.add(connection, sender.jobs("mail").job(name="welcome")(lambda: None))
            connection.execute(update(tables.outbox).values({"at_ms": 1000, **changes}))
        return stuck("--database", database_url)

    try:
        assert "No relay" in report(server_url, client.namespace)
        client.command("CONFIG", "SET", "maxmemory", 1)
        text = stuck("--database", database_url)
        client.command("CONFIG", "SET", "maxmemory", "200mb")
        assert ("relay cannot deliver" in text, "Start a relay" in text) == (True, False)
        assert "another server or database number" in report(f"{server_url}/1", client.namespace)
        assert "another namespace, 'blog'" in report(server_url, "blog")
        assert not report(server_url, client.namespace, task=tables.DELIVERED)
        assert not report(server_url, client.namespace, at_ms=2**50)
    finally:
        engine.dispose()


def test_explain_warns_before_the_only_value_is_invalidated(client, run):
    client.cache("rates", ttl=3600, stale=3600).set("EUR", 1)
    assert "need a working loader" in run("cache", "explain", "rates", "EUR").output
    run("cache", "invalidate", "rates", "EUR", "--soft")
    assert "loader may be failing" in run("cache", "explain", "rates", "EUR").output


def test_namespace_of_a_polling_worker_is_named_once(client):
    now_ms = run_sync(protocol.server_time_ms(client.port))
    client.command("ZADD", job_keys("staging", "polled").alive, now_ms, "worker")
    assert run_sync(queues.polling_namespaces(client, ["polled", "idle"])) == {
        "polled": ["staging"]
    }
