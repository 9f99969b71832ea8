"""Carry the jobs that an operator has reviewed to the bulk action, and its result back.

The form names each job and its version, which for a dead job is the time of its death in Unix
milliseconds. The action does not search again, so it cannot reach a job that the page did not show,
and any process of the dashboard can serve it.
"""

import re
from collections.abc import Mapping, Sequence
from typing import Final
from urllib.parse import parse_qs, quote, unquote

from starlette.exceptions import HTTPException
from starlette.requests import Request

from fencepost._core.keys import MAX_ID_BYTES
from fencepost.errors import Refused
from fencepost.jobs.inspect import FoundJob
from fencepost.jobs.search import WAITING

MAX_JOBS: Final = 5000
ACTIONS: Final = {"replay": ("dead",), "discard": ("dead",), "run": ("due",), "cancel": WAITING}
"""The states of the jobs that each bulk action changes."""
_MAX_FORM_BYTES: Final = MAX_JOBS * (5 * MAX_ID_BYTES + 100)  # An id is percent-encoded twice.
_DEAD_JOB: Final = re.compile(r"([0-9]{1,15})-(.+)")
_WAITING_JOB: Final = re.compile(r"([0-9a-f.]{40,90})-(.+)")
_COUNT: Final = re.compile(r"[0-9]{1,9}")
_RESULTS: Final = {
    "replayed": "Jobs replayed: {:,}.",
    "discarded": "Jobs discarded: {:,}.",
    "ready": "Jobs made ready: {:,}.",
    "cancelled": "Jobs cancelled: {:,}.",
    "expired": "Expired, and therefore still dead: {:,}.",
    "skipped": "Left alone, because they have changed since the review: {:,}.",
}
_MAYBE_REPEATED: Final = "If you sent this form twice, the first request has already changed them."


def encode(jobs: Sequence[FoundJob], *, dead: bool) -> str:
    """Return the form field for a listing. The oldest dead job is replayed first."""
    if dead:
        versions = {job.id: str(round(job.at * 1000)) for job, _, _ in reversed(jobs)}
    else:
        versions = {job.summary.id: job.version for job in jobs}
    return " ".join(f"{version}-{quote(id)}" for id, version in versions.items())


async def read(request: Request, *, dead: bool) -> dict[str, str]:
    """Return the version of each job in a submitted form, by its id."""
    entries = (await form_field(request, "jobs")).split(" ", MAX_JOBS)
    pattern = _DEAD_JOB if dead else _WAITING_JOB
    matches = [match for entry in entries if (match := pattern.fullmatch(entry))]
    if len(matches) != len(entries) or len(matches) > MAX_JOBS:
        raise Refused("jobs must come from the page that asks for confirmation")
    return {unquote(match[2]): match[1] for match in matches}


async def form_field(request: Request, name: str) -> str:
    """Return a field of a submitted form. Starlette's parser needs another library."""
    body = bytearray()
    async for chunk in request.stream():
        body += chunk
        if len(body) > _MAX_FORM_BYTES:
            raise HTTPException(413, "The form is too large. Nothing was changed.")
    return parse_qs(body.decode(errors="replace")).get(name, [""])[0]


def notice(query: Mapping[str, str]) -> str:
    """Describe the result of a bulk action. Its redirect carries only numbers, and no text."""
    names = [name for name in _RESULTS if _COUNT.fullmatch(query.get(name, ""))]
    text = " ".join(_RESULTS[name].format(int(query[name])) for name in names)
    return f"{text} {_MAYBE_REPEATED}" if names == ["skipped"] else text
