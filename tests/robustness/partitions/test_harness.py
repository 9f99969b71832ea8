"""The faults of the private network are real, and they are silent."""

import socket
import time

import pytest
import sqlalchemy as sa

from support.network import servers

pytestmark = pytest.mark.robustness


def connect(server):
    sock = socket.create_connection((server.host.name, server.port), timeout=20)
    sock.sendall(b"PING\r\n")
    assert sock.recv(100) == b"+PONG\r\n"
    return sock


def test_each_fault_silences_an_open_connection(network):
    server = servers.valkey(network.host("cache"))

    def silences(fault, *arguments):
        with connect(server) as sock:
            fault(*arguments)
            sock.settimeout(0.5)
            sock.sendall(b"PING\r\n")
            with pytest.raises(TimeoutError):
                sock.recv(100)
        network.repair()

    silences(network.drop, network.app, server.host)
    silences(network.drop, server.host, network.app)
    silences(network.forget, server.host, server.port)
    silences(network.move, server.host)
    network.forget_idle(server.host, server.port, 2)
    silences(time.sleep, 3)
    connect(server).close()


def test_databases_answer_over_the_network_and_directly(network):
    postgres = servers.postgres(network.host("postgres"))
    pgbouncer = servers.pgbouncer(network.host("pgbouncer"), postgres)
    for server in postgres, pgbouncer, servers.mariadb(network.host("mariadb")):
        for url in server.url, server.direct_url:
            with sa.create_engine(url, poolclass=sa.NullPool).connect() as connection:
                assert connection.scalar(sa.text("SELECT 1")) == 1
