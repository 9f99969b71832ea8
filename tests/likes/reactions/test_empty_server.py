"""A reaction cache opens on a server that has lost its data, while the database is kept."""

import inspect

import pytest

from fencepost import AsyncClient
from fencepost.errors import ConfigMismatch
from fencepost.journal import protocol
from likes.reactions.site import OPTIONS

POSTS = [1, 2, 3]


async def result(value):
    return await value if inspect.isawaitable(value) else value


def lose_data(client, namespace):
    client.command("DEL", *client.command("KEYS", f"*{namespace}*"))


@pytest.mark.anyio
@pytest.mark.parametrize("api", ["sync", "async"])
@pytest.mark.parametrize("process", ["running", "new"])
@pytest.mark.parametrize(
    "first_call",
    [("check",), ("status_many", POSTS), ("react", 1, 7, 1), ("adopt_database",)],
    ids=lambda call: call[0],
)
async def test_any_call_may_be_the_first(make_site, client, namespace, api, process, first_call):
    site = make_site()

    def open_votes(async_client):
        own = site.client() if api == "sync" else async_client
        return own.reactions("posts", store=site.store(), **OPTIONS | {"shards": 4})

    async with (
        AsyncClient.from_url(site.server_url, **site.settings) as first,
        AsyncClient.from_url(site.server_url, **site.settings) as second,
    ):
        votes = open_votes(first)
        await result(votes.check())
        for post in POSTS:
            await result(votes.react(post, 7, 1, durability="committed"))
        lose_data(client, namespace)
        if process == "new":
            votes = open_votes(second)

        method, *arguments = first_call
        await result(getattr(votes, method)(*arguments))
        await result(votes.react(2, 8, -1, durability="committed"))
        page = await result(votes.status_many(POSTS))
    assert [page[post].counts for post in POSTS] == [{1: 1}, {1: 1, -1: 1}, {1: 1}]


def test_control_missing_record_looks_like_one_of_likes(make_site, client, namespace, monkeypatch):
    site = make_site()
    site.open(shards=4).check()
    lose_data(client, namespace)
    monkeypatch.setattr(protocol, "_is_usable", lambda shard, found: found.format in shard.formats)
    with pytest.raises(ConfigMismatch, match="format '1'"):
        site.open(shards=4).check()
