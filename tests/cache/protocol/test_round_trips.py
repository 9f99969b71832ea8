"""Independent calls share a round trip."""

import pytest

from support.adapters.cache import both_apis


@pytest.fixture
def api(make):
    return make(beta=0, lease=60)


@pytest.fixture
def trips(api, monkeypatch):
    """The names of the calls in each round trip."""
    trips = []
    port = api.client.port
    run = port.run
    run_all = port.all

    def record_one(call):
        trips.append([call.verb])
        return run(call)

    def record_all(calls, *args):
        trips.append([call.verb for call in calls])
        return run_all(calls, *args)

    monkeypatch.setattr(port, "run", record_one)
    monkeypatch.setattr(port, "all", record_all)
    return trips


@both_apis
async def test_claim_carries_the_tags_and_the_shard_check(api, trips):
    assert await api.get("k", lambda: 1, tags=["t"]) == 1
    assert trips == [["get", "get"], ["claim", "stamp", "shards"], ["publish"]]


@both_apis
async def test_tagged_hits_take_one_round_trip_and_no_script(api, trips):
    await api.set_many({"a": 1, "b": 2}, tags=["t"])
    trips.clear()
    assert await api.get_many("ab", lambda keys: {}, tags=["t"]) == {"a": 1, "b": 2}
    assert trips == [["get"] * 3]
    await api.invalidate_tags("t")
    assert await api.get_many("ab", lambda keys: {}, tags=["t"]) == {}
