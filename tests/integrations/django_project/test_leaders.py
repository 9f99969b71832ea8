"""A leader reaches the database again after its connection was closed."""

import asyncio
import contextlib

import pytest
from asgiref.sync import async_to_sync, sync_to_async
from django.db import Error, connection, transaction

from fencepost import AsyncClient
from fencepost._libraries.django import connections as core_connections

DISCONNECT = "SELECT pg_terminate_backend(pg_backend_pid())"
OPTIONS = {"ttl": 600, "retry": 0.05}


class Work:
    """Loses its connection in the first call, and queries in the second."""

    def __init__(self, election):
        self.election = election
        self.statements = [DISCONNECT, "SELECT 1"]
        self.succeeded = False

    def __call__(self, _term):
        if len(self.statements) == 1:
            self.election.stop()
        execute(self.statements.pop(0))
        self.succeeded = True


def execute(sql):
    with connection.cursor() as cursor:
        cursor.execute(sql)


@pytest.fixture(autouse=True)
def _on_postgres(postgres_url, connect_database):
    connect_database(postgres_url)


@pytest.mark.parametrize("style", ["run", "lead", "sleep", "unprotected"])
def test_sync_leader_reconnects(client, monkeypatch, style):
    election = client.election("feed", **OPTIONS)
    work = Work(election)
    if style == "unprotected":
        monkeypatch.setattr(core_connections, "close_broken", lambda: None)
    if style == "lead":
        while work.statements:
            with contextlib.suppress(Error), election.lead() as term:
                work(term)
    elif style == "sleep":
        with election.lead() as term:
            while work.statements and term.sleep(0):
                with contextlib.suppress(Error):
                    work(term)
    else:
        election.run(work)
    assert work.succeeded == (style != "unprotected")


@pytest.mark.parametrize("style", ["run", "lead"])
def test_async_leader_reconnects(server_url, namespace, style):
    async def main():
        client = AsyncClient.from_url(server_url, namespace=namespace)
        async with client:
            election = client.election("feed", drain=60, **OPTIONS)
            work = Work(election)
            if style == "run":
                await election.run(sync_to_async(work))
            while work.statements:
                with contextlib.suppress(ExceptionGroup):
                    async with election.lead() as term, asyncio.TaskGroup() as group:
                        group.create_task(sync_to_async(work)(term))
            return work.succeeded

    assert async_to_sync(main)()


def test_working_connection_stays_open(client):
    execute("CREATE TEMPORARY TABLE own (id int)")
    with client.election("feed", **OPTIONS).lead() as term:
        for block in (contextlib.nullcontext(), transaction.atomic()):
            with block:
                with pytest.raises(Error):
                    execute("SELECT typo")
                term.sleep(0)
    execute("SELECT * FROM own")
