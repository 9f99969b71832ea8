"""Independent calls share a round trip."""

import pytest

from support.adapters.cache import both_apis, only_threads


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
    assert trips == [["claim", "stamp", "shards"], ["publish"]]  # The first read bypasses the port.


@both_apis
async def test_tagged_hits_take_one_round_trip_and_no_script(api, trips):
    await api.set_many({"a": 1, "b": 2}, tags=["t"])
    trips.clear()
    assert await api.get_many("ab", lambda keys: {}, tags=["t"]) == {"a": 1, "b": 2}
    assert trips == [["get"] * 3]
    await api.invalidate_tags("t")
    assert await api.get_many("ab", lambda keys: {}, tags=["t"]) == {}


@only_threads
@pytest.mark.parametrize("key", [None, "settings"])
async def test_clear_of_a_function_with_one_key_takes_one_round_trip(api, trips, key):
    results = iter("ab")
    settings = api.cache.cached(key)(lambda: next(results))
    settings.clear()  # A cache also checks its number of shards from time to time.
    assert settings() == settings() == "a"
    trips.clear()
    settings.clear()
    assert trips == [["invalidate"]]
    assert settings() == "b"


@both_apis
async def test_clear_removes_in_small_batches(api, trips):
    await api.set_many(dict.fromkeys(range(1200), 1))
    trips.clear()
    await api.clear()
    sizes = [len(trip) for trip in trips if "invalidate" in trip]
    assert sum(sizes) == 1200
    assert max(sizes) <= 500  # Other tests' keys decide where a step of the scan ends.
