"""Select jobs by task name and by search string, and format their calls."""

import contextlib
import json
import sys
from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime
from itertools import accumulate
from typing import Final

from fencepost._core.text import brief, printable
from fencepost.errors import Refused
from fencepost.jobs.encoding.record import Body

TERMINAL_WIDTH: Final = 40
"""Maximum number of characters per argument in the terminal's lists."""
PAGE_WIDTH: Final = 200
"""Maximum number of characters per argument in the dashboard's lists."""
_WIDTHS: Final = (TERMINAL_WIDTH, PAGE_WIDTH, sys.maxsize)
_MAX_CALL: Final = 1000
_CONTEXT: Final = 30  # An excerpt has this many characters on each side of the match.


@dataclass(frozen=True, slots=True)
class Selection:
    """A filter for jobs. It is falsy if it selects all of them.

    Attributes:
        task: The whole name of a task. A Django task also has its import path as a name.
        match: Text in the id, the arguments or the last error, or a whole call as a list prints it.
            The call may omit its module. Case is ignored.
    """

    task: str | None = None
    match: str | None = None

    def __post_init__(self) -> None:
        # An unset variable must not select every job for deletion.
        for name, value in (("task", self.task), ("match", self.match)):
            if value is not None and not (isinstance(value, str) and value.strip()):
                raise Refused(
                    f"{name} must be a str that is not blank, got {brief(value)}; "
                    "leave it out to select all jobs"
                )

    def __bool__(self) -> bool:
        return self.task is not None or self.match is not None

    def selects(self, id: str, body: Body, reason: str = "") -> bool:
        """Return whether a job passes both filters."""
        call = own_call(body)
        if self.task not in (None, body.task, call.task):
            return False
        if self.match is None:
            return True
        wanted = self.match.casefold()
        if any(wanted in text.casefold() for text in (id, reason, *_argument_texts(call))):
            return True
        return _is_printed_call(wanted.strip(), body, call)

    def excerpt(self, id: str, body: Body, reason: str, shown: str) -> str:
        """Return the matched text with its surroundings, unless the row ``shown`` has it."""
        if self.match is None:
            return ""
        wanted = self.match.casefold()
        for text in (*_argument_texts(own_call(body)), reason, id):
            if (at := text.casefold().find(wanted)) < 0:
                continue
            # Folding can lengthen a character, such as "ß", which shifts the positions after it.
            ends = list(accumulate(len(each.casefold()) for each in text[: at + len(wanted)]))
            start = bisect_right(ends, at)
            end = bisect_left(ends, at + len(wanted)) + 1
            if text[max(start - 1, 0) : end + 1] in shown:
                return ""
            before = "…" if start > _CONTEXT else ""
            after = "…" if end + _CONTEXT < len(text) else ""
            return printable(f"{before}{text[max(start - _CONTEXT, 0) : end + _CONTEXT]}{after}")
        whole = self.unshortened(body)
        return whole if len(whole) <= _MAX_CALL else f"{whole[:_MAX_CALL]}…"

    def unshortened(self, body: Body) -> str:
        """Return a job's whole call if ``match`` is its shortened form, which others may share."""
        wanted = (self.match or "").casefold().strip()
        if "…" in wanted and _is_printed_call(wanted, body, own_call(body)):
            return format_call(body, sys.maxsize)
        return ""


def _is_printed_call(wanted: str, body: Body, call: Body) -> bool:
    """Return whether a folded text is the whole call. A part, such as "(404)", may mean an error."""
    for named in (body, call):
        parts = (named.task or "unreadable").casefold().split(".")
        for first in range(len(parts)):
            if wanted.startswith(f"{'.'.join(parts[first:])}("):
                whole = ".".join([*parts[:first], wanted])
                if any(whole == format_call(named, width).casefold() for width in _WIDTHS):
                    return True
    return False


def _argument_texts(call: Body) -> Iterator[str]:
    """Yield the arguments as they are printed, and then the values that printing disguises."""
    yield ", ".join(format_arguments(call))
    pending = [*call.args, *call.kwargs.values()]
    while pending:
        value = pending.pop()
        if isinstance(value, str):
            yield value
        elif isinstance(value, dict):
            pending += [*value, *value.values()]
        elif isinstance(value, list | tuple):
            pending += value
        elif isinstance(value, datetime):
            yield value.isoformat()


def format_arguments(call: Body) -> list[str]:
    """Return each whole argument as it would appear in a call."""
    try:
        named = [f"{name}={value!r}" for name, value in call.kwargs.items()]
        return [*map(repr, call.args), *named]
    except RecursionError:
        return ["<nested too deeply to print>"]


def format_call(body: Body, width: int) -> str:
    """Format a job as a function call, with at most ``width`` characters per argument."""
    texts = map(printable, format_arguments(own_call(body)))
    shortened = (text if len(text) <= width else f"{text[: width - 1]}…" for text in texts)
    return f"{body.task or 'unreadable'}({', '.join(shortened)})"


def own_call(body: Body) -> Body:
    """Return the task and the arguments that the sender passed."""
    return unwrap_django_call(body.args) or body


def unwrap_django_call(stored_args: Sequence[object]) -> Body | None:
    """Return a Django task's own path and arguments, or None for any other job.

    The backend's ``TaskCall`` is recognized by its fields, because the reader may not have Django.
    """
    match stored_args:
        case [{"path": str(path), "arguments": str(encoded), "backend": str(), "enqueued_at": _}]:
            with contextlib.suppress(ValueError, RecursionError):
                match json.loads(encoded):
                    case [list(args), dict(kwargs)]:
                        return Body(path, args, kwargs)
    return None
