"""TLS, Sentinel and Cluster deployments on a private network."""

from dataclasses import dataclass, replace

import redis
import trustme
from redis.backoff import NoBackoff
from redis.retry import Retry

from fencepost.wire.cluster.slots import SLOTS
from support.network.servers import Server, valkey
from support.until import until_sync


@dataclass
class Deployment:
    """Several servers behind one URL. The first begins as a primary."""

    url: str
    servers: list[Server]

    @property
    def hosts(self):
        return [server.host for server in self.servers]

    def primaries(self):
        """Return the servers that consider themselves a primary."""
        return [server for server in self.servers if execute(server, "ROLE")[0] == b"master"]


def execute(server, *command):
    """Run a command over the server's Unix socket, and return the unparsed reply."""
    retry = Retry(NoBackoff(), 3)  # Sentinel disconnects all clients when it changes a role.
    with redis.from_url(server.direct_url, protocol=2, retry=retry) as client:
        client.response_callbacks.clear()
        return client.execute_command(*command)


def _wait_for(text, server, *command):
    until_sync(lambda: text in execute(server, *command).decode(), text, timeout=120, interval=0.2)


def tls(host):
    authority = trustme.CA()
    authority.cert_pem.write_to_path(host.folder / "ca.pem")
    certificate = authority.issue_cert(host.name)
    certificate.private_key_and_cert_chain_pem.write_to_path(host.folder / "server.pem")
    files = ("--tls-cert-file", "server.pem", "--tls-key-file", "server.pem")
    server = valkey(host, "--tls-port", "6380", "--tls-auth-clients", "no", *files)
    url = f"rediss://{host.name}:6380?ssl_ca_certs={host.folder}/ca.pem"
    return replace(server, port=6380, url=url)


def sentinel(network, *options, down_after=5):
    """Start a primary and two replicas, each with a sentinel on its host."""
    primary = valkey(network.host("node0"), *options)
    servers = [primary]
    for name in "node1", "node2":
        replica = valkey(network.host(name), *options, "--replicaof", primary.host.address, "6379")
        _wait_for("master_link_status:up", replica, "INFO")
        servers.append(replica)
    sentinels = []
    for server in servers:
        (server.host.folder / "sentinel.conf").write_text(
            f"sentinel monitor main {primary.host.address} 6379 2\n"
            f"sentinel down-after-milliseconds main {down_after * 1000}\n"
            "sentinel failover-timeout main 5000\n"
        )
        sentinels.append(valkey(server.host, "sentinel.conf", "--sentinel", port=26379))
    for each in sentinels:
        _wait_for("slaves=2,sentinels=3", each, "INFO")
    return Deployment("redis+sentinel://node0,node1,node2/main", servers)


def cluster(network):
    """Start three primaries, and a replica of the first. The first owns most of the slots."""
    options = ("--cluster-enabled", "yes", "--cluster-node-timeout", "5000")
    servers = [valkey(network.host(f"node{number}"), *options) for number in range(4)]
    first, second, third, replica = servers
    execute(first, "CLUSTER", "ADDSLOTSRANGE", 4000, SLOTS - 1)
    execute(second, "CLUSTER", "ADDSLOTSRANGE", 2000, 3999)
    execute(third, "CLUSTER", "ADDSLOTSRANGE", 0, 1999)
    for epoch, server in enumerate(servers, 1):
        execute(server, "CLUSTER", "SET-CONFIG-EPOCH", epoch)
    for server in servers[1:]:
        execute(server, "CLUSTER", "MEET", first.host.address, 6379)
    for server in servers:
        _wait_for("cluster_state:ok", server, "CLUSTER", "INFO")
    execute(replica, "CLUSTER", "REPLICATE", execute(first, "CLUSTER", "MYID"))
    _wait_for("master_link_status:up", replica, "INFO")
    for server in servers:
        _wait_for("slave", server, "CLUSTER", "NODES")
    return Deployment("redis+cluster://node0,node1,node2", servers)
