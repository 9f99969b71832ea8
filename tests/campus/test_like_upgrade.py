"""Campus finishes the upgrade of its likes only if no other process can share their journal."""

from contextlib import nullcontext
from dataclasses import replace

import pytest

from campus.running import campus, command, open_app
from fencepost.server import start
from fencepost.server.launcher import keep_stopped
from support.releases import RECENT_RELEASES, release_env


async def needs_upgrade(api):
    return (await campus(api).likes.backlog()).needs_upgrade


@pytest.mark.parametrize("kind", ["own", "shared", "external"])
async def test_start_finishes_the_upgrade_only_on_an_unused_embedded_server(settings, kind, caplog):
    settings = replace(settings, desk=False, url=settings.url if kind == "external" else None)
    async with open_app(settings) as api:
        assert not await needs_upgrade(api)
        await campus(api).likes.finish_upgrade(undo=True)
    if kind == "own":
        with keep_stopped(settings.server_dir):  # This waits until every handle is closed.
            pass
    caplog.clear()
    with start(settings.server_dir) if kind == "shared" else nullcontext():
        async with open_app(settings) as api:
            assert await needs_upgrade(api) is (kind != "own")
    assert ("finish-upgrade" in caplog.text) is (kind != "own")


async def test_folder_of_the_previous_release_is_upgraded_and_can_be_rolled_back(serve, tmp_path):
    path = release_env(RECENT_RELEASES["0.5.0"])["PYTHONPATH"]

    def like(user, **env):
        service = serve("--no-flusher", **env)
        with service.client() as http:
            count = http.put(f"/api/activities/1/likes/{user}").json()["like_count"]
        assert service.stop()[0] == 0
        return count

    assert [like("ann", PYTHONPATH=path), like("bob")] == [1, 2]
    code, _, errors = serve(PYTHONPATH=path).wait()
    assert code != 0
    assert "format '2'" in errors
    result = await command("likes", "finish-upgrade", "--undo", "--data", tmp_path / "data")
    assert result.exit_code == 0, result.output
    assert like("cy", PYTHONPATH=path) == 3


@pytest.mark.parametrize("unfinished", [False, True])
async def test_database_copy_keeps_the_format(settings, client, postgres_url, unfinished):
    settings = replace(settings, desk=False)
    async with open_app(settings) as api:
        await campus(api).likes.finish_upgrade(undo=unfinished)
    result = await command("db", "copy", postgres_url, "--data", settings.data)
    assert result.exit_code == 0, result.output
    # Only the copy may know the format.
    client.command("DEL", *client.command("KEYS", f"{{{settings.namespace}:likes:*"))
    async with open_app(replace(settings, database=postgres_url)) as api:
        assert await needs_upgrade(api) is unfinished
