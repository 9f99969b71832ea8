"""Format the traceback that is stored with a job, and keep the application's lines in it."""

import itertools
import os
import re
import sysconfig
import traceback
from collections.abc import Iterable, Sequence
from pathlib import Path
from types import FrameType, TracebackType
from typing import Final

MAX_LENGTH: Final = 4000
_PART_LENGTH: Final = 400
OMITTED: Final = "  [...]"
"""The line that replaces the omitted parts of a long traceback."""
# The modules through which a worker calls a handler.
_CALLER: Final = re.compile(
    r"(fencepost|asgiref|asyncio|concurrent|contextlib|django\.tasks|django_tasks)(\.|$)"
)
_FRAME: Final = re.compile(r'[ |]+File "(.*?)", line ')  # An exception group adds a margin.
_LIBRARY_ROOTS: Final = ("<", sysconfig.get_path("stdlib"), f"{Path(__file__).parents[2]}{os.sep}")


def format_traceback(error: BaseException, groups: Sequence[BaseException] = ()) -> str:
    """Return an exception's traceback from the handler on, in a form that is safe to store.

    ``groups`` have wrapped the exception, outermost first. Only they have the handler's frames.
    """
    first = error.__traceback__
    for group in reversed(groups):
        first = _prepend(group.__traceback__, first)
    while first and first.tb_next and _is_caller(first.tb_frame):
        first = first.tb_next
    try:
        parts = traceback.format_exception(type(error), error, first)
    except Exception:  # The exception has a broken attribute, such as __notes__.
        parts = traceback.format_tb(first)
    return shorten(parts)


def _prepend(outer: TracebackType | None, inner: TracebackType | None) -> TracebackType | None:
    entries = []
    while outer:
        entries.append(outer)
        outer = outer.tb_next
    for entry in reversed(entries):
        inner = TracebackType(inner, entry.tb_frame, entry.tb_lasti, entry.tb_lineno or 0)
    return inner


def shorten(parts: Iterable[str]) -> str:
    """Join frames and messages, and omit the least useful ones that exceed ``MAX_LENGTH``."""
    texts = [part[:1000].encode(errors="backslashreplace").decode().rstrip() for part in parts]
    if len(whole := "\n".join(texts)) <= MAX_LENGTH:
        return whole
    texts = _cut_long_parts(texts)
    kept = {}
    room = MAX_LENGTH - len(OMITTED)
    for index in _most_useful_first(texts):
        room -= len(f"\n{texts[index]}\n{OMITTED}")
        if room < 0:
            break
        kept[index] = texts[index]
    lines: list[str] = []
    for is_kept, run in itertools.groupby(range(len(texts)), kept.__contains__):
        lines += map(kept.__getitem__, run) if is_kept else [OMITTED]
    return "\n".join(lines)


def _cut_long_parts(texts: list[str]) -> list[str]:
    """Spare only the last long message, which can end with the values of a failed statement."""
    cut = [text[:_PART_LENGTH] for text in texts]
    for index, text in reversed([*enumerate(texts)]):
        if len(text) > _PART_LENGTH and not _FRAME.match(text):
            cut[index] = text
            break
    return cut


def _most_useful_first(texts: list[str]) -> list[int]:
    """Order the parts: messages and the application's frames, and then the frames of libraries.

    Each stack is taken from both ends, which have the handler and the line that failed. That also
    serves an application that is installed like a library. Chained exceptions are taken from both
    ends too, which have the first cause and the last error.
    """
    files = [frame[1] if (frame := _FRAME.match(text)) else "" for text in texts]
    ranks = dict.fromkeys(range(len(texts)), (False, 0))
    for is_stack, run in itertools.groupby(range(len(texts)), lambda index: bool(files[index])):
        if is_stack:
            stack = list(run)
            own = [index for index in stack if not _is_library(files[index])]
            for frames in (stack, own):
                for position, index in enumerate(frames):
                    depth = _distance_to_end(position, len(frames))
                    ranks[index] = (frames is stack and depth > 0, depth)
    return sorted(ranks, key=lambda index: (ranks[index], _distance_to_end(index, len(texts))))


def _distance_to_end(position: int, length: int) -> int:
    return min(position, length - 1 - position)


def _is_caller(frame: FrameType) -> bool:
    return bool(_CALLER.match(str(frame.f_globals.get("__name__"))))


def _is_library(file: str) -> bool:
    return file.startswith(_LIBRARY_ROOTS) or "site-packages" in file or "dist-packages" in file
