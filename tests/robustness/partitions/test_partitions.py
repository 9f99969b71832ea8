"""Without a failover, no partition loses or undoes a change, and all work resumes within 35 s."""

import threading
from time import sleep

import pytest

from fencepost.wire import tcp
from support.network import servers, topologies

from .trial import LONG, Trial

pytestmark = pytest.mark.robustness
OUTAGE = 15  # It outlasts every timeout and lease, and the idle limit of a transaction.
POOLER_TIMEOUTS = {  # The manual recommends these.
    "tcp_user_timeout": 15_000,
    "tcp_keepidle": 5,
    "tcp_keepintvl": 5,
    "server_connect_timeout": 5,
    "server_login_retry": 2,
    "query_wait_timeout": 20,
}


def cut(network, trial, server):
    network.split(trial.hosts, [server.host])
    return OUTAGE


def long_cut(network, trial, server):
    """The kernel's retransmissions are over 35 s apart by the end."""
    cut(network, trial, server)
    return 70


def cut_one_site(network, trial, server):
    network.cut(trial.hosts[0], server.host)
    return OUTAGE


def drop_requests(network, trial, server):
    for host in trial.hosts:
        network.drop(host, server.host)
    return OUTAGE


def drop_replies(network, trial, server):
    for host in trial.hosts:
        network.drop(server.host, host)
    return OUTAGE


def lose_packets(network, trial, server):
    for host in trial.hosts:
        network.cut(host, server.host, percent=25)
    return 2 * OUTAGE


def restart_gateway(network, trial, server):
    network.forget(server.host, server.port)
    return 0


def move_name(network, trial, server):
    network.move(server.host)
    return 0


FAULTS = (
    *(cut, long_cut, cut_one_site, drop_requests, drop_replies),
    *(lose_packets, restart_gateway, move_name),
)


def postgres(network):
    return servers.postgres(network.host("database"))


def mariadb(network):
    return servers.mariadb(network.host("database"))


def pgbouncer(network):
    """The pooler shares the database's host, because a moved host can only accept connections."""
    database = postgres(network)
    return servers.pgbouncer(database.host, database)


def inject(fault, network, trial, targets):
    sleep(max(fault(network, trial, server) for server in targets))
    network.repair()


def assert_unharmed(trial):
    trial.assert_resumes()
    assert trial.lost() == {}
    assert trial.model.violations() == {}


@pytest.mark.parametrize(
    ("start", "fault"),
    [
        *((servers.valkey, fault) for fault in FAULTS),
        *((topologies.tls, fault) for fault in (drop_requests, lose_packets, move_name)),
    ],
)
def test_redis(network, start, fault):
    server = start(network.host("cache"))
    with Trial(network, server.url, postgres(network)) as trial:
        inject(fault, network, trial, [server, *trial.voters[:2]])
        assert_unharmed(trial)


@pytest.mark.parametrize("start", [topologies.sentinel, topologies.cluster])
@pytest.mark.parametrize("fault", [cut, lose_packets])
def test_primary_that_only_the_sites_cannot_reach(network, start, fault):
    deployment = start(network)
    with Trial(network, deployment.url, postgres(network)) as trial:
        inject(fault, network, trial, [deployment.servers[0], trial.voters[0]])
        assert_unharmed(trial)


@pytest.mark.parametrize(
    ("start", "fault"),
    [
        *((postgres, fault) for fault in FAULTS),
        *((mariadb, fault) for fault in (long_cut, drop_replies, lose_packets, move_name)),
        *((pgbouncer, fault) for fault in (long_cut, drop_replies, move_name)),
    ],
)
def test_database(network, start, fault):
    database = start(network)
    with Trial(network, servers.valkey(network.host("cache")).url, database) as trial:
        inject(fault, network, trial, [database])
        assert_unharmed(trial)


@pytest.mark.parametrize(("seconds", "settings"), [(OUTAGE, {}), (125, POOLER_TIMEOUTS)])
def test_cut_behind_pgbouncer(network, seconds, settings):
    database = postgres(network)
    pooler = servers.pgbouncer(network.host("pooler"), database, **settings)
    with Trial(network, servers.valkey(network.host("cache")).url, pooler) as trial:
        network.cut(pooler.host, database.host)
        sleep(seconds)
        network.repair()
        assert_unharmed(trial)


@pytest.mark.parametrize("start", [postgres, mariadb])
def test_gateway_that_forgets_idle_connections(network, start):
    server = servers.valkey(network.host("cache"))
    trial = Trial(network, server.url, start(network))
    for each in server, trial.database, *trial.voters:
        network.forget_idle(each.host, each.port, 10)
    with trial:
        trial.quiet = True
        sleep(25)
        trial.quiet = False
        assert_unharmed(trial)


@pytest.mark.parametrize("control", [False, True])
def test_write_that_meets_the_start_of_a_cut_does_not_undo_a_later_one(
    network, monkeypatch, control
):
    if control:
        monkeypatch.setattr(tcp, "reset_on_close", lambda *_: None)
        monkeypatch.setattr(tcp, "limit_delivery", lambda *_: None)
    server = servers.valkey(network.host("cache"))
    about_to_write = threading.Event()
    is_cut = threading.Event()

    def wait_for_the_cut(feature):
        """A later write would find no open connection, and so would never be sent."""
        if feature == "write-behind":
            about_to_write.set()
            is_cut.wait(LONG)

    with Trial(network, server.url, postgres(network)) as trial:
        trial.before_write = wait_for_the_cut
        assert about_to_write.wait(LONG)
        drop_requests(network, trial, server)
        is_cut.set()
        sleep(OUTAGE)
        network.repair()
        sleep(OUTAGE)
        assert bool(trial.lost()) == control


def test_control_model_finds_work_that_does_not_resume(network):
    server = servers.valkey(network.host("cache"))
    with Trial(network, server.url, postgres(network)) as trial:
        cut_one_site(network, trial, server)
        with pytest.raises(AssertionError, match=r"still waiting for .*'sync', 'jobs'"):
            trial.assert_resumes(within=5)
        network.repair()
