"""Features and commands on emulated managed servers, and for a user with minimal permissions."""

import asyncio
import contextlib
import json
import logging
import re
import sys
from pathlib import Path
from types import ModuleType

import httpx
import pytest
from click.testing import CliRunner

from fencepost import AsyncClient, Client, Quorum, ServerError
from fencepost.cli import main
from support import preloaded
from support.require import require
from support.servers.ports import free_port
from support.servers.valkey import MATRIX, ServerProcess, find_binary
from support.until import until_sync

from .features import LONG, Features
from .restricted import PROFILES, RestrictedServer

GUIDE = Path(__file__).parents[2] / "docs" / "deployment.md"
ADMIN_COMMANDS = ("CONFIG", "DEBUG", "REPLICAOF", "SAVE", "BGSAVE", "MIGRATE", "KEYS", "MONITOR")


@pytest.fixture(params=PROFILES)
def profile(request):
    return request.param


@pytest.fixture
def url(own_server, profile):
    with RestrictedServer(own_server, profile) as server:
        yield server.url


async def use_all_features(url, folder, **options):
    features = Features(AsyncClient.from_url(url, timeout=LONG, **options), folder)
    try:
        await features.all()
    finally:
        await features.close()


def test_profile_withholds_what_it_names(url, profile):
    script = ("EVAL", "return redis.call('INFO', 'server')", 0)
    probes = {
        "CONFIG": ("CONFIG", "GET", "save"),
        "MEMORY": ("MEMORY", "STATS"),
        "INFO": ("INFO", "server"),
        "script INFO": script,
    }
    with Client.from_url(url, timeout=LONG) as client:
        for name, command in probes.items():
            if name in PROFILES[profile]:
                with pytest.raises(ServerError):
                    client.command(*command)
            elif "INFO" in name:
                assert (b"run_id:" in client.command(*command)) != ("run_id" in PROFILES[profile])


async def test_features_work_and_no_warning_repeats(url, tmp_path, caplog):
    await use_all_features(url, tmp_path)
    warnings = [record for record in caplog.records if record.levelno >= logging.WARNING]
    messages = [record.getMessage() for record in warnings]
    assert sorted(messages) == sorted(set(messages))
    assert not any(record.exc_info for record in warnings)


def test_quorum_lock_works(url):
    with Quorum([url], timeout=LONG) as quorum:
        assert [status.votes for status in quorum.init()] == [True]
        with quorum.lock("x", wait=0) as lease:
            assert not lease.lost


@pytest.fixture
def cli(url, tmp_path, monkeypatch):
    """Run a command in this process. ``app:NAME`` is an attribute of a new ``Features``."""

    def attribute(name):
        if name not in ("queue", "like_cache"):
            raise AttributeError(name)
        clients.append(AsyncClient.from_url(url, timeout=LONG))
        return getattr(Features(clients[-1], tmp_path), name)

    def run(command, exit_codes=(0,)):
        result = CliRunner().invoke(main, command, catch_exceptions=False)
        assert result.exit_code in exit_codes, f"{command}: {result.output}"
        assert "WITHHELD" not in result.output  # The server's raw error is no explanation.
        return result.stdout

    clients = []
    app = ModuleType("app")
    app.__getattr__ = attribute
    monkeypatch.setitem(sys.modules, "app", app)
    monkeypatch.setenv("FENCEPOST_URL", f"{url}?socket_timeout={LONG}")
    monkeypatch.setattr(sys, "path", list(sys.path))
    logger = logging.getLogger("fencepost")  # The commands configure it.
    monkeypatch.setattr(logger, "handlers", [])
    level = logger.level
    yield run
    logger.setLevel(level)
    for client in clients:
        asyncio.run(client.aclose())


def test_job_and_like_commands(url, cli, tmp_path):
    async def prepare():
        features = Features(AsyncClient.from_url(url, timeout=LONG), tmp_path)
        await features.likes()
        await features.double.send(1)
        delayed = await features.double.after(seconds=3600).send(2)
        await features.close()
        return delayed.id

    job = asyncio.run(prepare())
    assert "mail" in cli("jobs")
    for command in ("stats", "list", "dead", "pause", "resume"):
        cli(f"jobs {command} mail")
    for command in ("show", "move --in 600", "cancel"):
        cli(f"jobs {command} mail {job}")
    cli(f"jobs retry mail {job}", exit_codes=(1,))  # A cancelled job cannot be retried.
    cli("jobs health mail", exit_codes=(1,))  # No worker is running.
    cli("jobs work app:queue --burst")
    for command in ("status", "dead-letters", "drain", "audit", "repair"):
        cli(f"likes {command} --app app:like_cache")


def test_lock_and_server_commands(url, cli):
    with Client.from_url(url, timeout=LONG) as client, client.election("boss").lead(wait=LONG):
        lease = client.lock("invoice").acquire()
        assert "invoice" in cli("locks")
        assert "boss" in cli("leaders")
        cli("doctor eviction", exit_codes=(0, 1))
        assert json.loads(cli("doctor --json", exit_codes=(0, 1)))
        cli("locks release invoice")
        assert lease.name not in cli("locks")
    cli("top --once")
    cli("top --once --server", exit_codes=(0, 1))
    cli(f"quorum init {url} --yes")
    cli(f"quorum status {url}")


@pytest.mark.parametrize("profile", ["combined", "no-info"])
def test_serve_and_flush_commands(url, tmp_path):
    port = free_port()

    def start(*arguments):
        options = ("--url", f"{url}?socket_timeout={LONG}", "--data", tmp_path)
        process = preloaded.CAMPUS.popen(
            [sys.executable, "-m", "fencepost.cli", *arguments, *options]
        )
        stack.enter_context(process)
        stack.callback(process.terminate)

    def healthy():
        with contextlib.suppress(httpx.TransportError):
            return http.get("/healthz").is_success

    with contextlib.ExitStack() as stack:
        start("serve", "--port", str(port), "--no-flusher", "--samples")
        http = stack.enter_context(
            httpx.Client(base_url=f"http://127.0.0.1:{port}", timeout=LONG, trust_env=False)
        )
        until_sync(healthy)
        admin = stack.enter_context(Client.from_url(url, timeout=LONG))
        http.put("/api/activities/1/likes/newcomer?durability=behind").raise_for_status()
        assert admin.command("KEYS", "*:likes:*}:Q")
        start("likes", "flush")
        until_sync(lambda: not admin.command("KEYS", "*:likes:*}:Q"))


def documented_acl():
    [acl] = re.findall(r"^ACL SETUSER app .*", GUIDE.read_text(encoding="utf-8"), re.MULTILINE)
    return acl.split()


@pytest.mark.rotate("protocol", keep=["redis-8-3"])
@pytest.mark.parametrize("protocol", [2, 3])
@pytest.mark.parametrize("binary", MATRIX)
async def test_documented_acl_allows_every_feature(binary, protocol, tmp_path):
    require(binary, find_binary(binary) is not None)
    arguments = [arg for name in ADMIN_COMMANDS for arg in ("--rename-command", name, "")]
    with ServerProcess(binary, *arguments) as server, Client.from_url(server.url) as admin:
        admin.command(*documented_acl())
        url = f"{server.url}?protocol={protocol}&client_name=shop"
        await use_all_features(url, tmp_path, username="app", password="secret")
        with Client.from_url(url, username="app", password="secret", timeout=LONG) as client:
            client.command("SET", "fp:django::1:key", 1)  # Django cache keys have no hash tag.
            with pytest.raises(ServerError, match="cluster support disabled"):  # Not NOPERM.
                client.command("CLUSTER", "SLOTS")
        assert admin.command("ACL", "LOG") == []
