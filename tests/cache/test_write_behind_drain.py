"""Slow application code does not use up a flusher's drain while a cluster node is down."""

import contextlib
import itertools

import pytest

from fencepost import Client, OutcomeUnknown, Unavailable
from fencepost.journal.flushing import background
from fencepost.wire.cluster.slots import slot_of
from support.servers.cluster import ClusterProcess

TIMEOUT = 30


def test_only_one_wait_for_the_node_of_the_journal_counts(monkeypatch):
    monkeypatch.setattr(background, "clock", itertools.count(step=600).__next__)  # A slow stop.
    with (
        ClusterProcess(2, timeout=3_600_000) as cluster,
        Client.from_url(cluster.url, timeout=TIMEOUT, reconnect_timeout=0.1) as client,
    ):
        saved = []
        writer = client.cache("drafts", shards=1).behind(saved.extend, gate=None)
        home = cluster.owner(slot_of(writer._shards[0].keys.due))
        keys = {cluster.owner(slot_of(key)): key for key in "ab"}

        def kill(node):
            cluster.nodes[node].kill()
            with contextlib.suppress(OutcomeUnknown, Unavailable):  # It may use a dead connection.
                client.command("GET", keys[node])
            with pytest.raises(Unavailable):
                client.command("GET", keys[node])

        with writer.flusher(drain=TIMEOUT):
            writer.set("key", 1)
            kill(1 - home)
        assert writer._flushers.stop_delay == 0
        assert saved

        with writer.flusher(drain=0):
            kill(home)
        assert writer._flushers.stop_delay == TIMEOUT
