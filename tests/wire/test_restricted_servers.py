"""Users with few rights, and servers whose host has taken commands away."""

from __future__ import annotations

import re
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from fencepost import AsyncClient
from support.parts import Parts
from support.servers.valkey import ServerProcess

if TYPE_CHECKING:
    pass

PAGE = Path(__file__).parents[2] / "docs" / "topologies.md"
TAKEN = ("CONFIG", "DEBUG", "WAITAOF", "REPLICAOF", "SAVE", "BGSAVE", "MIGRATE", "KEYS", "MONITOR")


@pytest.mark.parametrize("kind", ["async"])
async def test_every_part_works_for_the_user_of_the_docs_on_a_hosted_server(
    own_server: ServerProcess, connect, tmp_path: Path
) -> None:
    own_server.stop()
    own_server.args = tuple(word for name in TAKEN for word in ("--rename-command", name, ""))
    own_server.start()
    found = re.search(r"^    (ACL SETUSER app .*)$", PAGE.read_text(encoding="utf-8"), re.MULTILINE)
    assert found is not None
    direct = connect(own_server.unix_url)
    await direct.command(*found[1].split())
    parts = Parts(AsyncClient.from_url(f"redis://app:secret@127.0.0.1:{own_server.port}"), tmp_path)
    try:
        await parts.all()
    finally:
        await parts.close()
    assert await direct.command("ACL", "LOG") == []
