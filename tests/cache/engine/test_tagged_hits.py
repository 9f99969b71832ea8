"""A tagged hit takes the fast path, and still checks the version of each tag."""

import pytest

from fencepost.cache import Loaded
from fencepost.cache.engine import bulk as bulk_reads
from fencepost.cache.protocol import lookup
from support.adapters.cache import both_apis, only_async, single_and_bulk


async def read(api, bulk, tags, loaded="new"):
    if bulk:
        return (await api.get_many(["k"], lambda keys: {"k": loaded}, tags=tags))["k"]
    return await api.get("k", lambda: loaded, tags=tags)


@both_apis
@single_and_bulk
async def test_tagged_hit_takes_the_fast_path(make, bulk, monkeypatch):
    api = make(beta=0)
    await api.set("k", "old", tags=["a", "b"])
    for module in (bulk_reads, lookup):
        monkeypatch.delattr(module, "evaluate")
    assert await read(api, bulk, ["a", "b"]) == "old"
    assert await read(api, bulk, ["b", "a"]) == "old"
    assert (api.count["hits"], api.count["misses"]) == (2, 0)


@both_apis
async def test_tagged_hit_is_one_pipeline_of_prepared_calls(make, monkeypatch):
    api = make(beta=0)
    await api.set("k", "old", tags=["a", "b"])
    transport, pipelines = api.client._transport(), []
    send = transport.all

    def record(calls, *args):
        pipelines.append(calls)
        return send(calls, *args)

    monkeypatch.setattr(transport, "all", record)
    assert [await read(api, False, ["a", "b"]) for _ in range(2)] == ["old", "old"]
    first, second = pipelines
    assert (len(first), first) == (3, second)  # Calls are equal only to themselves.


@only_async
async def test_prepared_calls_are_bounded(make, monkeypatch):
    monkeypatch.setattr("fencepost.cache.engine.local_state._MAX_TAG_CALLS", 2)
    api = make(beta=0)
    await api.set("k", "old", tags=[*"abcde"])
    assert await read(api, False, [*"abcde"]) == "old"
    assert len(api.cache._local._tag_calls) <= 2


@both_apis
@single_and_bulk
@pytest.mark.parametrize("tags", [["a", "b"], ["a"], []], ids=["all", "some", "none"])
async def test_remembered_entry_is_a_miss_once_a_tag_is_invalidated(make, bulk, tags):
    api = make(beta=0)
    await api.set("k", "old", tags=["a", "b"])
    assert await read(api, bulk, ["a", "b"]) == "old"
    assert await read(api, bulk, tags) == "old"
    await make().invalidate_tags("b")
    assert await read(api, bulk, tags) == "new"


@only_async
@single_and_bulk
async def test_control_fast_path_that_ignores_versions_serves_an_invalidated_entry(make, bulk):
    class AnyVersions(dict):
        def __ne__(self, other):
            return False

    api = make(beta=0)
    await api.set("k", "old", tags=["a"])
    await read(api, bulk, ["a"])
    header = api.cache._local.headers["k"]
    header.snapshot = lookup.replace(header.snapshot, tag_versions=AnyVersions())
    await make().invalidate_tags("a")
    assert await read(api, bulk, ["a"]) == "old"


@both_apis
@single_and_bulk
@pytest.mark.parametrize("stored", [[], ["a"]], ids=["untagged", "tagged"])
async def test_remembered_entry_is_a_miss_for_a_tag_that_it_lacks(make, bulk, stored):
    api = make(beta=0)
    await api.set("k", "old", tags=stored)
    assert await read(api, bulk, stored) == "old"
    assert await read(api, bulk, ["a", "b"]) == "new"


@both_apis
async def test_remembered_entry_is_a_miss_once_its_tag_version_is_evicted(make):
    api = make(beta=0)
    await api.set("k", "old", tags=["a"])
    assert await read(api, False, ["a"]) == "old"
    assert await api.command("DEL", api._context.tag_key("a")) == 1
    assert await read(api, False, ["a"]) == "new"


@both_apis
async def test_tagged_read_replaces_a_key_of_another_type(make):
    api = make()
    await api.command("RPUSH", api.key("k").entry, "x")
    assert await read(api, False, ["a"]) == "new"
    assert (await api.peek("k")).value == "new"


@only_async
async def test_header_with_many_tags_is_not_remembered(make):
    api = make(beta=0)
    tags = [str(number) for number in range(lookup.MAX_SNAPSHOT_TAGS + 1)]
    await read(api, False, tags, Loaded("old"))
    assert await read(api, False, tags) == "old"
    assert "k" not in api.cache._local.headers
