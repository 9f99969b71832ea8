"""Generate job ids."""

from __future__ import annotations

import itertools
import re
import secrets
from typing import Final

from fencepost._core.forks import PerProcess

GENERATED_ID: Final = re.compile(r"\w{12}[0-9a-f]{8}", re.ASCII)


class IdGenerator(PerProcess):
    """Combines a random prefix for each process with a counter."""

    def _init_process_state(self) -> None:
        # An id that starts with a dash would be parsed as a command-line option.
        self._prefix = secrets.token_urlsafe(9).replace("-", "_")
        self._counter = itertools.count()

    def new_id(self) -> str:
        """Return a unique id. The ids of one process sort in creation order."""
        return f"{self._prefix}{next(self._counter):08x}"


new_id: Final = IdGenerator().new_id
