"""``fencepost doctor`` on real servers and databases."""

import json
import time
from types import SimpleNamespace

import pytest
import redis
from click.testing import CliRunner
from sqlalchemy import create_engine

from fencepost.cli.db import db
from fencepost.cli.doctor import doctor
from fencepost.doctor import server as checks
from fencepost.server import start
from fencepost.sql import fence, guards
from support.require import require
from support.servers.valkey import MATRIX, ServerProcess, find_binary


@pytest.fixture(autouse=True)
def _no_defaults(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    for name in ("URL", "DATABASE", "DATA", "NAMESPACE"):
        monkeypatch.delenv(f"FENCEPOST_{name}", raising=False)


@pytest.fixture
def healthy(request):
    """A connection to a well-configured private server, whose URL is in ``url``."""
    name = getattr(request, "param", "valkey")
    require(name, find_binary(name) is not None)
    with (
        ServerProcess(name, "--maxmemory", "200mb", aof="everysec") as server,
        redis.Redis.from_url(server.url) as admin,
    ):
        admin.url = server.url
        yield admin


def run(*args):
    result = CliRunner().invoke(doctor, ["--json", *args], catch_exceptions=False)
    report = json.loads(result.stdout)
    assert result.exit_code == (0 if report["ok"] else 1)
    problems = [found for found in report["findings"] if found["level"] in ("danger", "warning")]
    assert all(found["fix"] and found["features"] for found in problems)
    return SimpleNamespace(
        **report, problems={(found["level"], found["check"]) for found in problems}
    )


def url_of_user(admin, rules):
    admin.execute_command("ACL", "SETUSER", "app", "reset", "on", ">hunter2", *rules.split())
    return admin.url.replace("://", "://app:hunter2@")


@pytest.mark.parametrize("healthy", MATRIX, indirect=True)
def test_healthy_server_passes_and_is_not_changed(healthy):
    url = url_of_user(
        healthy, "~{fp:* ~{fp}:* resetchannels &{fp:* +@all -@dangerous +info +client|tracking"
    )
    report = run("--url", url, "--strict")
    assert report.problems == set()
    passed = {found["check"] for found in report.findings if found["level"] == "ok"}
    assert passed == {"version", "eviction", "memory", "persistence", "permissions", "clock"}
    assert healthy.info()["rdb_changes_since_last_save"] == 0


@pytest.mark.parametrize(
    ("setting", "value", "problem"),
    [
        ("maxmemory-policy", "volatile-lru", ("warning", "eviction")),
        ("maxmemory-policy", "allkeys-lfu", ("danger", "eviction")),
        ("maxmemory", "1", ("danger", "memory")),
        ("maxmemory", "0", ("warning", "memory")),
        ("appendonly", "no", ("warning", "persistence")),
        ("appendfsync", "no", ("warning", "persistence")),
        ("min-replicas-to-write", "1", ("danger", "replication")),
    ],
)
def test_risky_setting_is_reported(healthy, setting, value, problem):
    healthy.config_set(setting, value)
    report = run("--url", healthy.url)
    assert report.problems == {problem}
    assert report.ok == (problem[0] == "warning")
    assert not run("--url", healthy.url, "--strict").ok


def test_eviction_is_acceptable_for_a_cache_only_server(healthy):
    healthy.config_set("maxmemory-policy", "allkeys-lru")
    assert run("--url", healthy.url, "--feature", "cache").ok
    for feature in ("likes", "write-behind", "locks", "elections", "jobs"):
        assert not run("--url", healthy.url, "--feature", feature).ok


def test_replica_is_a_danger(healthy):
    with ServerProcess(port=0) as primary:
        healthy.replicaof("127.0.0.1", primary.port)
        report = run("--url", healthy.url)
    assert not report.ok
    assert "replica" in report.findings[0]["text"]


@pytest.mark.parametrize(
    ("rules", "broken", "working"),
    [
        ("~{fp:cache:* &* +@all", "jobs", "cache"),
        ("~* &* +@all -zmscore", "jobs", "locks"),
        ("~* &* +@all -@list", "jobs", "locks"),
    ],
)
def test_missing_permission_names_the_feature(healthy, rules, broken, working):
    url = url_of_user(healthy, rules)
    assert run("--url", url, "--feature", broken).problems == {("danger", "permissions")}
    assert run("--url", url, "--feature", working).problems == set()


@pytest.mark.parametrize("command", ["info", "client"])
def test_restricted_server_degrades_with_a_warning(healthy, command):
    url = url_of_user(healthy, f"~* &* +@all -config -memory -{command}")
    assert run("--url", url).problems == {("warning", "permissions")}


def test_connection_failure_is_a_finding_without_the_password(healthy):
    report = run("--url", healthy.url.replace("://", "://app:hunter2@"))
    assert report.problems == {("danger", "connection")}
    assert "hunter2" not in str(report)


def test_clock_offset_is_reported(healthy, monkeypatch):
    monkeypatch.setattr(checks, "time", SimpleNamespace(time=lambda: time.time() + 90))
    assert run("--url", healthy.url).problems == {("warning", "clock")}


def test_old_version_failed_write_and_lagging_replica_are_reported():
    assert next(checks.check_version({"redis_version": "6.0.9"})).level == "danger"
    assert next(checks.check_persistence({"aof_last_write_status": "err"}, {})).level == "danger"
    for lag, level in ((0, "ok"), (60, "warning")):
        info = {"role": "master", "slave0": f"ip=replica,port=1,state=online,lag={lag}"}
        assert next(checks.check_replication(info)).level == level


def test_every_cluster_primary_is_checked(cluster):
    report = run("--url", cluster.url)
    assert report.ok
    assert len({found["node"] for found in report.findings if found["check"] == "version"}) == 3


def test_embedded_installation_is_found_by_default(tmp_path):
    assert CliRunner().invoke(doctor).exit_code == 2
    with start(tmp_path / ".data" / "server"):
        result = CliRunner().invoke(doctor, ["--strict"])
    assert result.exit_code == 0, result.output
    (tmp_path / ".data" / "format").write_text("2")
    assert run().problems == {("danger", "data folder")}


def test_missing_lease_table_is_reported_and_its_creation_is_named(database_url):
    def warnings():
        return [
            found["text"]
            for found in run("--database", database_url).findings
            if "lease" in found["text"]
        ]

    def upgrade():
        return CliRunner().invoke(db, ["upgrade", "--database", database_url]).output

    assert "fencepost_lease" not in upgrade()
    assert warnings() == []
    engine = create_engine(database_url)
    fence.leases.drop(engine)
    engine.dispose()
    assert "lack fencepost_lease" in warnings()[0]
    assert "fence: added fencepost_lease" in upgrade()
    assert warnings() == []


def test_schema_versions_are_reported(database_url):
    def levels():
        return [
            found["level"]
            for found in run("--database", database_url).findings
            if found["check"] == "schema"
        ]

    engine = create_engine(database_url)
    assert levels() == ["danger"]
    guards.metadata.create_all(engine)
    assert levels() == ["warning"]
    guards.create_tables(engine)
    assert levels() == ["ok"]
    with engine.begin() as connection:
        connection.execute(guards.SCHEMA.version_table.update().values(version_num="9999"))
    assert levels() == ["danger"]
    engine.dispose()
