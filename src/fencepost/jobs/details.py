"""The key in which the Django backend keeps the details of a task, next to its job.

Any process can remove a job, including the command line, which does not load Django. The key is in
another cluster slot than its queue, so the queue's scripts cannot delete it.
"""

import contextlib
import re
from collections.abc import Iterable
from typing import Final
from urllib.parse import quote

from fencepost._core import commands
from fencepost._core.keys import unescape
from fencepost._core.port import Port
from fencepost.errors import FencepostError

_TASK_OR_SCHEDULED_RUN: Final = re.compile(r"[0-9a-f]{32,48}|.*@[-\dT]+Z")


def details_key(namespace: str, id: str) -> str:
    """Return the key of a job's details."""
    return f"{quote(namespace)}:django-task:{quote(id, errors='replace')}"


async def delete_details(io: Port, namespace: str, stored_ids: Iterable[str]) -> None:
    """Delete the details of removed jobs. If that fails, they expire."""
    ids = filter(_TASK_OR_SCHEDULED_RUN.fullmatch, map(unescape, stored_ids))
    if calls := [commands.delete(details_key(namespace, id)) for id in ids]:
        with contextlib.suppress(FencepostError):
            await io.all(calls)
