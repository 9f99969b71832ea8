"""The names of earlier releases have the same effect as the standard names."""

from dataclasses import replace

import pytest

from fencepost import AsyncClient, AsyncQuorum, Client, Quorum


@pytest.mark.parametrize("kind", [Client, AsyncClient])
@pytest.mark.parametrize("name", ["timeout", "budget"])
def test_call_timeout_overrides_the_url(kind, name, tmp_path):
    options = kind.from_url(f"unix://{tmp_path}/s?socket_timeout=3", **{name: 7}).wire_options
    assert options.timeout == options.budget == 7
    assert replace(options, **{name: 9}).timeout == 9
    assert kind.embedded(tmp_path, **{name: 7}).wire_options == options


@pytest.mark.parametrize("kind", [Quorum, AsyncQuorum])
@pytest.mark.parametrize("name", ["timeout", "patience"])
def test_quorum_timeout_applies_to_each_server(kind, name, tmp_path):
    quorum = kind.from_urls([f"unix://{tmp_path}/{n}" for n in range(3)], **{name: 7})
    assert [client.wire_options.timeout for client in quorum._clients] == [7, 7, 7]


@pytest.mark.parametrize("name", ["force", "anew"])
def test_forced_init_changes_max_ttl(server_url, namespace, name):
    for max_ttl in (10, 20):
        with Quorum([server_url], namespace=namespace, max_ttl=max_ttl, timeout=20) as quorum:
            assert quorum.init(**{name: True})[0].votes


def test_why_is_the_reason_for_a_loss(client):
    leases = client.lock_all(["x"]).acquire()
    client.lock("x").force_release()
    assert not leases.release()
    for lost in (leases, leases["x"]):
        assert "force-released" in lost.reason
        assert lost.why == lost.reason
