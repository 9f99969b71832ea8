"""A server without WAIT refuses replicated likes before they are applied."""

import pytest

from fencepost import AsyncClient, Client, Refused
from fencepost.likes import SqlLikes
from support.servers.valkey import ServerProcess
from support.worlds.likes import TABLES, add_item, open_database


@pytest.mark.parametrize(
    "config", ['rename-command WAIT ""', "user default on nopass ~* &* +@all -wait"]
)
async def test_replicated_like_is_refused_without_wait(tmp_path, config):
    engine = open_database(tmp_path / "likes.db")
    add_item(engine, 1)
    store = SqlLikes(engine, **TABLES)
    with ServerProcess(config=config) as server, Client.from_url(server.url) as client:
        likes = client.likes("likes", store=store)
        for _ in range(2):
            with pytest.raises(Refused, match="cannot succeed"):
                likes.like(1, "ann", durability="replicated")
        async with AsyncClient.from_url(server.url) as other:
            with pytest.raises(Refused, match="cannot succeed"):
                await other.likes("likes", store=store).like(1, "ann", durability="replicated")
        assert not likes.status(1, "ann").liked
    engine.dispose()
