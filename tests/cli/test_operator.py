"""The read-only user of docs/finding-jobs.md, on each supported server."""

import re
from pathlib import Path

import httpx
import pytest
from click.testing import CliRunner

from fencepost import Client, ServerError
from fencepost.cli import main
from fencepost.dashboard import create_app
from support.require import require
from support.servers.valkey import MATRIX, ServerProcess, find_binary

GUIDE = Path(__file__).parents[2] / "docs" / "finding-jobs.md"
LONG = 60
MATCH = "ann@example.org"
DENIED = "can't run this command|has no permissions"  # The wording depends on the server.


def documented_acl():
    text = GUIDE.read_text(encoding="utf-8")
    [acl] = re.findall(r"^ACL SETUSER operator .*", text, re.MULTILINE)
    return acl.split()


@pytest.fixture(scope="module", params=MATRIX)
def server(request):
    """A server with the documented user, and a dead, a ready and a delayed job."""
    require(request.param, find_binary(request.param) is not None)
    with (
        ServerProcess(request.param, port=0) as server,
        Client.from_url(server.url, timeout=LONG) as admin,
    ):
        shop = admin.jobs("shop", history=100)

        @shop.job(retries=0)
        def receipt(address: str) -> None:
            raise ConnectionError("the mail server is down")

        receipt.named("dead-job").send(MATCH)
        shop.worker().run(burst=True, signals=False)
        receipt.named("ready-job").send(MATCH)
        receipt.named("delayed-job").after(hours=1).send("bob@example.org")
        admin.command(*documented_acl())
        admin.command("SCRIPT", "FLUSH")  # The operator must be able to load the scripts.
        yield server


def url_of(server, user):
    return f"redis://{user}:secret@127.0.0.1:{server.port}?socket_timeout={LONG}"


def run(server, user, command):
    arguments = ["jobs", "--url", url_of(server, user), "--namespace", "fp", *command.split()]
    return CliRunner().invoke(main, arguments, catch_exceptions=False)


def count_writes(server):
    with Client.from_url(server.url, timeout=LONG) as admin:
        info = admin.command("INFO", "persistence")
    return int(re.search(rb"rdb_changes_since_last_save:(\d+)", info)[1])


def test_operator_reads_jobs_with_the_commands(server):
    def read(command):
        result = run(server, "operator", command)
        assert result.exit_code == 0, result.output
        return result.stdout

    def listed(command):
        return {line.split()[0] for line in read(command).splitlines()}

    assert "shop: 1 ready, 1 due, 0 running, 1 dead" in read("")
    assert "the mail server is down" in read("stats shop")
    assert listed("list shop") == {"dead-job", "ready-job", "delayed-job"}
    assert listed(f"list shop --match {MATCH}") == {"dead-job", "ready-job"}
    assert listed("dead shop --task receipt") == {"dead-job"}
    assert f"receipt('{MATCH}')" in read("show shop dead-job")
    assert "dead-job receipt" in read("history shop")


async def test_operator_reads_jobs_in_the_dashboard(server):
    pages = {
        "/": "shop",
        "/queue?name=shop&state=dead": "dead-job",
        f"/queue?name=shop&match={MATCH}": "ready-job",
        "/queue?name=shop&state=finished": "dead-job",
        "/job?name=shop&id=dead-job": "the mail server is down",
    }
    with Client.from_url(url_of(server, "operator")) as client:
        transport = httpx.ASGITransport(create_app(client, local_only=True))
        async with httpx.AsyncClient(transport=transport, base_url="http://localhost") as http:
            for path, expected in pages.items():
                assert expected in (await http.get(path)).raise_for_status().text


def test_operator_changes_no_job(server):
    writes = count_writes(server)
    for command in (
        "cancel shop ready-job",
        "retry shop dead-job",
        "retry shop delayed-job",
        "dead shop --replay",
        "dead shop --discard",
        "purge shop --yes",
        "pause shop",
    ):
        result = run(server, "operator", command)
        assert result.exit_code == 1, command
        assert re.search(DENIED, result.output), command
    with (
        Client.from_url(url_of(server, "operator")) as client,
        pytest.raises(ServerError, match=DENIED),
    ):
        client.jobs("shop").task("receipt").send(MATCH)
    assert count_writes(server) == writes > 0


@pytest.mark.parametrize("additions", ["", "+@connection +info +time"])
def test_read_category_is_not_enough_to_search(server, additions):
    """The negative control. With the additions, only the right to run scripts is missing."""
    with Client.from_url(server.url, timeout=LONG) as admin:
        admin.command(*f"ACL SETUSER reader reset on >secret ~* &* +@read {additions}".split())
    result = run(server, "reader", f"list shop --match {MATCH}")
    assert result.exit_code == 1
    assert "NOPERM" in result.output
    assert "evalsha" in result.output or not additions
