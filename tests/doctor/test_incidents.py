"""``fencepost doctor`` names the cause of stuck changes, a full server and a hang-up."""

import contextlib
import socketserver
import threading
from pathlib import Path

import pytest
from click.testing import CliRunner

from fencepost import Client, Overloaded
from fencepost._core.commands import parse_map
from fencepost._core.keys import cache_prefix, cache_shard
from fencepost._core.port import run_sync
from fencepost.cli.doctor import doctor
from fencepost.doctor import key_sizes, work
from fencepost.doctor.deployment import check_servers
from fencepost.doctor.eviction import assess, collect
from fencepost.doctor.server import Node
from fencepost.journal.stalls import LOCKED, record_stall
from fencepost.likes import SqlLikes
from fencepost.operations.discovery import Discovery
from support.servers.valkey import ServerProcess
from support.until import until_sync
from support.worlds.likes import TABLES
from support.worlds.rejections import Rejections


@pytest.fixture
def server_url():
    with ServerProcess("valkey", "--maxmemory", "200mb", aof="everysec") as server:
        yield server.url


@pytest.fixture
def site(client, tmp_path):
    with contextlib.closing(Rejections(client, tmp_path / "app.db")) as site:
        yield site


def backlog(client):
    return run_sync(work.check_journals(client, Discovery(client)))


def break_table(site, kind):
    site.write(kind, "ann")
    assert site.saved(kind) == {"ann"}
    for user in "bcdefghijk":
        site.write(kind, user)
    change = "activities_likes RENAME liked_at" if kind == "likes" else "drafts RENAME"
    site.sql(f"ALTER TABLE {change} TO moved")
    with site.journals[kind].flusher(drain=0):
        until_sync(lambda: site.journals[kind].backlog().failure, interval=0.02)


@pytest.mark.usefixtures("empty_folder")
@pytest.mark.parametrize(("kind", "cause"), [("likes", "liked_at"), ("cache", "no such table")])
def test_failing_flush_is_a_warning_with_its_cause(site, server_url, namespace, kind, cause):
    def run(*flags):
        return CliRunner().invoke(doctor, ["--url", server_url, "--namespace", namespace, *flags])

    assert run("--strict").exit_code == 0
    break_table(site, kind)
    result = run()
    assert (result.exit_code, run("--strict").exit_code) == (0, 1)
    assert cause in result.output
    assert f"fencepost {kind} status" in result.output
    assert "[SQL" not in result.output


def test_failing_flush_is_found_on_a_cluster(cluster, namespace, tmp_path):
    with (
        Client.from_url(cluster.url, namespace=namespace, timeout=30) as client,
        contextlib.closing(Rejections(client, tmp_path / "app.db")) as site,
    ):
        break_table(site, "likes")
        [finding] = backlog(client)
    assert "liked_at" in finding.text


@pytest.mark.parametrize("max_age", [0.001, 3600])
def test_age_of_a_broken_tables_backlog_stops_likes(client, site, max_age):
    break_table(site, "likes")
    likes = client.likes("posts", store=SqlLikes(site.engine, **TABLES), max_age_dirty=max_age)
    likes.like(1, "yan")  # The first like reads the backlog.
    with pytest.raises(Overloaded) if max_age < 1 else contextlib.nullcontext():
        assert likes.like(1, "zoe").changed


def test_old_backlog_is_told_from_a_delay_and_a_brief_lock(client, monkeypatch):
    monkeypatch.setattr(work, "MIN_AGE", 100)
    client.cache("views", shards=1, on_down="raise").behind(lambda batch: None, gate=None).set(
        "k", 1
    )
    keys = cache_shard(cache_prefix(client.namespace, "views"), 0)

    def report(age, due_in):
        now = client.port.server_ms()
        client.command("ZADD", keys.since, now - age * 1000, "k")
        client.command("ZADD", keys.due, now + due_in * 1000, "k")
        return " ".join(finding.text for finding in backlog(client))

    assert not report(age=900, due_in=900)
    assert not report(age=120, due_in=0)
    assert "No flusher" in report(age=120, due_in=-120)
    assert "No flusher" in report(age=900, due_in=2)  # Each flusher crashes after its claim.
    assert not report(age=0, due_in=0)
    run_sync(record_stall(client.port, keys, LOCKED))
    assert not backlog(client)
    assert LOCKED in report(age=120, due_in=0)
    error = "OSError: https://api/hooks/secret failed\nDETAIL:  Key (name)=(ann lee)"
    report(age=0, due_in=0)
    run_sync(record_stall(client.port, keys, error))
    assert report(age=120, due_in=0).endswith("Flushes fail: OSError: https://api/*** failed")


def test_dead_letters_and_a_forbidden_scan_are_notes(client, site, server_url):
    site.reject("cache", "bob")
    [finding] = backlog(client)
    assert (finding.level, "cache dead-letters posts" in finding.fix) == ("note", True)
    client.command("ACL", "SETUSER", "default", "-scan")
    findings = check_servers(server_url, client.namespace)
    assert [found.level for found in findings if found.check == "backlog"] == ["note"]
    assert "danger" not in {found.level for found in findings}


@pytest.mark.parametrize("filler", ["own", "other", "protected", "other database"])
def test_full_server_is_blamed_on_the_keys_that_fill_it(client, server_url, namespace, filler):
    client.cache("pages").set("home", "text")
    client.command("SET", "session", 1)
    key = f"{namespace}:django:report" if filler == "own" else "celery"
    with Client.from_url(f"{server_url}?db={int(filler == 'other database')}") as other:
        other.command("SET", key, "x" * 3_000_000)
    client.command("CONFIG", "SET", "maxmemory", "3mb")
    if filler == "protected":
        client.command("ACL", "SETUSER", "default", "resetkeys", f"~{{{namespace}*")
    sampled = assess(run_sync(collect(client.port, namespace, 1)))
    for findings in (check_servers(server_url, namespace), sampled):
        [memory] = [found for found in findings if found.check == "memory"]
        assert ("other programs" in memory.text) == (filler != "own")
        assert filler == "own" or "TTL" not in memory.fix


@pytest.mark.parametrize(("session_size", "blamed"), [(1, False), (60_000, True)])
def test_large_key_that_the_sample_misses_is_not_blamed_on_others(
    client, server_url, namespace, monkeypatch, session_size, blamed
):
    measure, report = key_sizes._measure, f"{namespace}:django:report".encode()
    monkeypatch.setattr(key_sizes, "_measure", lambda node, keys: measure(node, {*keys} - {report}))
    client.command("MSET", report, "x" * 3_000_000, f"{namespace}:django:page", 1)
    client.command("MSET", *[part for key in range(150) for part in (key, "x" * session_size)])
    client.command("CONFIG", "SET", "maxmemory", "3mb")
    [memory] = [found for found in check_servers(server_url, namespace) if found.check == "memory"]
    assert ("Keys of other programs" in memory.text) == blamed
    assert ("a few large keys" in memory.text) != blamed


def test_full_disk_gets_its_own_advice(client, server_url, namespace):
    [folder] = parse_map(client.command("CONFIG", "GET", "dir")).values()
    Path(folder.decode(), "dump.rdb", "obstacle").mkdir(parents=True)
    client.command("CONFIG", "SET", "save", "3600 1")
    client.command("BGSAVE", "SCHEDULE")
    until_sync(lambda: "rdb_last_bgsave_status:err" in str(client.command("INFO", "persistence")))
    [finding] = check_servers(server_url, namespace)
    client.command("CONFIG", "SET", "save", "")
    assert (finding.level, "free disk space" in finding.fix) == ("danger", True)


def test_evicted_keys_are_reported_after_the_policy_was_corrected(client, server_url, namespace):
    assert "has evicted" not in str(check_servers(server_url, namespace))
    client.command("SET", "key", 1)
    client.command("CONFIG", "SET", "maxmemory-policy", "allkeys-lru", "maxmemory", 1)
    until_sync(lambda: not client.command("DBSIZE"))
    client.command("CONFIG", "SET", "maxmemory-policy", "noeviction", "maxmemory", "200mb")
    [note] = [found for found in check_servers(server_url, namespace) if "evicted" in found.text]
    assert note.level == "note"


def test_wrong_namespace_is_a_note(client, server_url, namespace):
    client.cache("pages").set("home", "text")
    for name, levels in ((namespace, []), ("wrong", ["note"])):
        findings = check_servers(server_url, name)
        assert [found.level for found in findings if found.check == "namespace"] == levels


def test_hang_up_at_the_handshake_names_a_proxy(server_url, monkeypatch):
    class HangUp(socketserver.BaseRequestHandler):
        def handle(self):
            self.request.recv(1000)

    connect = Client.from_url
    monkeypatch.setattr(
        Client, "from_url", lambda url, **_: connect(url, timeout=30, reconnect_timeout=0.01)
    )
    with socketserver.TCPServer(("127.0.0.1", 0), HangUp) as proxy:
        threading.Thread(target=proxy.serve_forever, args=(0.01,), daemon=True).start()
        [finding] = check_servers(f"redis://127.0.0.1:{proxy.server_address[1]}", "fp")
        proxy.shutdown()
    assert "twemproxy" in finding.fix
    assert "credentials" in finding.fix
    [denied] = check_servers(server_url.replace("://", "://app:wrong@"), "fp")
    assert "proxy" not in denied.fix


@pytest.mark.parametrize("has_queue", [True, False])
def test_namespace_note_admits_its_sample(client, server_url, namespace, monkeypatch, has_queue):
    async def sample(node):
        return {b"session"}, 6.0

    monkeypatch.setattr(key_sizes, "_scan", sample)
    if has_queue:
        client.jobs("mail").pause()
    notes = [found for found in check_servers(server_url, namespace) if found.check == "namespace"]
    assert ["sample" in note.text for note in notes] == ([] if has_queue else [True])


def test_fixes_name_the_step_that_keeps_the_data_and_the_writes(client, server_url, namespace):
    client.command("CONFIG", "SET", "appendonly", "no")
    client.command("CONFIG", "SET", "maxmemory-policy", "allkeys-lru")
    fixes = {found.check: found.fix for found in check_servers(server_url, namespace)}
    assert "CONFIG SET first" in fixes["persistence"]
    assert any("Likes without durability=" in f.text for f in check_servers(server_url, namespace))
    assert "raise maxmemory first" in fixes["eviction"]
    client.command("CONFIG", "SET", "maxclients", 1)
    [refused] = check_servers(server_url, namespace)
    assert "maxclients" in refused.fix


def test_empty_database_names_the_one_that_has_filled_the_server(client, server_url):
    with Client.from_url(f"{server_url}?db=1", timeout=30) as other:
        other.command("SET", "sessions", "x" * 1_000_000)
    client.command("CONFIG", "SET", "maxmemory", "1mb")
    assert "in db1" in run_sync(key_sizes.describe_other_keys(Node(client.port), client.namespace))
