"""``fencepost doctor`` reports whether Sentinel can fail over."""

import pytest
import redis

from fencepost.doctor.deployment import _assess, _View, check_servers
from support.servers.sentinels import SERVICE, SentinelDeployment
from support.until import until_sync


@pytest.fixture
def deployment():
    with SentinelDeployment(stable=True) as deployment:
        until_reported(deployment, "ok", "quorum")
        yield deployment


def until_reported(deployment, level, text):
    until_sync(
        lambda: any(
            (found.check, found.level) == ("sentinel", level) and text in found.text
            for found in check_servers(deployment.url, "fp")
        ),
        interval=0.05,
    )


def tell_sentinels(deployment, *command):
    for sentinel in deployment.sentinels:
        with redis.Redis.from_url(sentinel.url) as admin:
            admin.execute_command(*command)


def test_dead_sentinels_and_replica_are_reported(deployment):
    deployment.sentinels[0].kill()
    until_reported(deployment, "warning", f"{deployment.sentinels[0].port} could not be checked")
    until_reported(deployment, "warning", "losing one sentinel")
    deployment.sentinels[1].kill()
    until_reported(deployment, "danger", "no quorum")
    deployment.pair.replica.kill()
    until_reported(deployment, "danger", "no replica")


@pytest.mark.parametrize(
    ("link_down_ms", "primary_down_ms", "level"),
    [(50_000, 0, "warning"), (51_000, 0, "danger"), (51_000, 2000, "warning")],
)
def test_replica_that_has_been_disconnected_for_too_long_cannot_be_promoted(
    link_down_ms, primary_down_ms, level
):
    primary = {"ip": "a", "port": "1", "quorum": "2", "down-after-milliseconds": "5000"}
    primary["s-down-time"] = str(primary_down_ms)
    replica = {"flags": "slave", "master-link-status": "err"}
    replica["master-link-down-time"] = str(link_down_ms)
    view = _View(primary, [replica], [{"flags": "sentinel"}] * 2, has_quorum=True)
    assert [finding.level for finding in _assess([view])] == [level]


def test_settings_that_prevent_a_failover_are_reported(deployment):
    tell_sentinels(deployment, "SENTINEL", "SET", SERVICE, "quorum", 4)
    until_reported(deployment, "danger", "no quorum")
    with redis.Redis.from_url(deployment.pair.replica.url) as replica:
        replica.config_set("replica-priority", 0)
    deployment.sentinels[0].restart()  # A running sentinel reads the priority only every 10 s.
    del deployment.sentinels[1:]
    until_reported(deployment, "danger", "no replica")
    tell_sentinels(deployment, "ACL", "SETUSER", "default", "-sentinel|ckquorum")
    until_reported(deployment, "warning", "NOPERM")
