"""Find the queues, locks and journals of a namespace by scanning its keys."""

import re
from typing import Final

from fencepost._context import ClientContext
from fencepost._core import commands
from fencepost._core.keys import escape, escape_glob

_PAGE_SIZE: Final = 1000
# The key suffixes that reveal an object of each kind. ``fencepost._core.keys`` defines them.
_SUFFIXES: Final = {
    "jobs": "bqwk",
    "lock": "lh",
    "semaphore": "l",
    "rwlock": "l",
    "likes": "EQ",
    "cache": "EQX",
}
_KEY: Final = re.compile(r"(?P<kind>\w+):(?P<name>[^}]+)\}:(?P<suffix>\w)")


class Discovery:
    """A repeating scan that can advance a few pages at a time, to limit the load on the server.

    Attributes:
        complete: Whether at least one pass has covered the whole keyspace.
    """

    def __init__(self, client: ClientContext) -> None:
        self.complete = False
        self._client = client
        self._cursor = b"0"
        self._previous_pass: set[tuple[str, str]] = set()
        self._current_pass: set[tuple[str, str]] = set()

    async def advance(self, pages: int) -> None:
        """Scan until the current pass ends, or for at most ``pages`` pages of 1,000 keys."""
        prefix = f"{{{escape(self._client.namespace)}:"
        pattern = escape_glob(prefix) + f"*}}:[{''.join(_SUFFIXES.values())}]"
        for _ in range(pages):
            scan = commands.read("SCAN", self._cursor, "MATCH", pattern, "COUNT", _PAGE_SIZE)
            self._cursor = b"0"  # Start over after an error, since a failover voids the cursor.
            self._cursor, keys = await self._client.port.run(scan)
            for key in keys:
                match = _KEY.fullmatch(key.decode(errors="replace"), len(prefix))
                if match and match["suffix"] in _SUFFIXES.get(match["kind"], ""):
                    self._current_pass.add((match["kind"], match["name"]))
                elif match and match["suffix"] == "q":  # A lock has this key while callers wait.
                    self._current_pass.add((f"contended {match['kind']}", match["name"]))
            if self._cursor == b"0":
                self._previous_pass, self._current_pass = self._current_pass, set()
                self.complete = True
                return

    def names(self, kind: str) -> list[str]:
        """Return the sorted names of one kind, escaped as they are in keys."""
        found = self._previous_pass | self._current_pass
        return sorted(name for found_kind, name in found if found_kind == kind)

    def contended(self, kind: str) -> list[str]:
        """Return the ``names`` of one kind of lock that have waiters."""
        return self.names(f"contended {kind}")

    @property
    def is_empty(self) -> bool:
        """Whether the scan has found nothing so far."""
        return not (self._previous_pass or self._current_pass)


async def discover(client: ClientContext) -> Discovery:
    """Scan the whole keyspace once."""
    discovery = Discovery(client)
    while not discovery.complete:
        await discovery.advance(1)
    return discovery
