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
    from collections.abc import Callable

    from support.adapters.likes import Face

PAGE = Path(__file__).parents[2] / "docs" / "topologies.md"
TAKEN = ("CONFIG", "DEBUG", "WAITAOF", "REPLICAOF", "SAVE", "BGSAVE", "MIGRATE", "KEYS", "MONITOR")


@pytest.mark.parametrize("kind", ["async"])
async def test_every_part_works_for_the_user_of_the_docs_on_a_hosted_server(
    own: ServerProcess, open_face: Callable[..., Face], tmp_path: Path
) -> None:
    own.stop()
    own.args = tuple(word for name in TAKEN for word in ("--rename-command", name, ""))
    own.start()
    found = re.search(r"^    (ACL SETUSER app .*)$", PAGE.read_text(encoding="utf-8"), re.MULTILINE)
    assert found is not None
    direct = open_face(own.unix_url)
    await direct.command(*found[1].split())
    parts = Parts(AsyncClient.from_url(f"redis://app:secret@127.0.0.1:{own.port}"), tmp_path)
    try:
        await parts.all()
    finally:
        await parts.close()
    assert await direct.command("ACL", "LOG") == []
