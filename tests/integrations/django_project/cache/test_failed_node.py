"""Deletions reach a healthy cluster node although another one has failed."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from asgiref.sync import async_to_sync

from fencepost import Unavailable
from fencepost.wire.cluster.slots import SLOTS, slot_of
from support.servers.cluster import ClusterProcess
from support.until import until_sync


@pytest.fixture
def cluster():
    with ClusterProcess(2, timeout=3_600_000) as cluster:  # The other node keeps serving.
        yield cluster


def one_key_per_node(cache):
    keys = {slot_of(cache._key(key, None)) * 2 // SLOTS: key for key in map(str, range(100))}
    return keys[0], keys[1]


def in_both_apis(cache, *calls):
    for method, *args in calls:
        yield getattr(cache, method), args
        yield async_to_sync(getattr(cache, f"a{method}")), args


def test_deletion_does_not_wait_for_a_frozen_node(cluster, configure, make_cache):
    configure(FENCEPOST={"LOCATION": cluster.url, "OPTIONS": {"timeout": 600}})
    cache = make_cache()
    lost, kept = one_key_per_node(cache)
    calls = [("delete_many", [lost, kept]), ("delete_pattern", "*"), ("clear",)]
    with ThreadPoolExecutor(1) as thread:
        for delete, args in in_both_apis(cache, *calls):
            cache.set_many({lost: "old", kept: "old"})
            cluster.nodes[0].pause()
            try:
                call = thread.submit(delete, *args)
                until_sync(lambda: cache.get(kept) is None)
                assert not call.done()
            finally:
                cluster.nodes[0].resume()
            call.result()
            assert cache.get(lost) is None


def test_deletion_that_raises_has_reached_the_healthy_node(cluster, configure, make_cache):
    configure(FENCEPOST={"LOCATION": cluster.url, "OPTIONS": {"reconnect_timeout": 0.001}})
    cache = make_cache()
    lost, kept = one_key_per_node(cache)
    last = f"{{{cache._key(kept, None)}}}"  # It is on the same node, and in a later batch.
    cache.get(kept)
    cluster.nodes[0].kill()
    calls = [
        ("delete_many", [lost, last]),
        ("delete_many", [kept, lost, *range(1000), last]),
        ("clear",),
    ]
    for delete, args in in_both_apis(cache, *calls):
        cache.set(last, "old")
        with pytest.raises(Unavailable):
            delete(*args)
        assert cache.get(last) is None
