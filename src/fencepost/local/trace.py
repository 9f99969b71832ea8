"""Read traces of cache keys from text, binary and spreadsheet exports."""

from __future__ import annotations

import codecs
import csv
import gzip
import io
import itertools
import lzma
import sys
import zlib
from array import array
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import IO, Any, Final, Literal, cast

from fencepost.errors import Refused
from fencepost.local import trace_table
from fencepost.observe import log

Format = Literal["text", "u32le", "csv"]
_FORMATS: Final[dict[str, Format]] = {".u32le": "u32le", ".csv": "csv", ".tsv": "csv"}
_WORKBOOK_SIGNATURES: Final = (b"PK\x03\x04", b"\xd0\xcf\x11\xe0")
_SAMPLE_LINES: Final = 200


def read_trace(
    path: Path | str,
    kind: Format | None = None,
    column: str | None = None,
    warn: Callable[[str], None] = log.warning,
) -> array[int]:
    """Return the requests of a trace in order, with one integer id per distinct key.

    Args:
        path: The file, optionally compressed as ``.gz`` or ``.xz``, or ``-`` for standard input.
        kind: ``text`` has one key per line, ``u32le`` has 4 bytes per key, and ``csv`` is a
            delimited table. By default the file's name and header determine the format.
        column: The name or zero-based index of a table's key column. The default is the column
            named ``key``, or else the first one.
        warn: Receives a message for each guess about an ambiguous file.

    Raises:
        Refused: The file is empty or malformed, or lacks the column.
        OSError: The file cannot be read.
    """
    name = str(path)
    suffix = Path(name.lower().removesuffix(".xz").removesuffix(".gz")).suffix
    kind = kind or _FORMATS.get(suffix) or ("csv" if column else None)
    try:
        with _open(name) as stream:
            if kind == "u32le":
                trace = _read_binary(stream.read())
            else:
                ids: dict[str, int] = {}
                keys = _read_keys(_read_lines(stream), kind, column, warn)
                trace = array("Q", (ids.setdefault(key, len(ids)) for key in keys))
    except (Refused, EOFError, UnicodeError, zlib.error, lzma.LZMAError, csv.Error) as error:
        raise Refused(f"cannot read {name}: {error}") from error
    if not trace:
        raise Refused(f"{name} contains no keys")
    return trace


def _open(name: str) -> IO[bytes]:
    if name == "-":
        return sys.stdin.buffer
    if name.lower().endswith(".xz"):
        return lzma.open(name)
    if name.lower().endswith(".gz"):
        return cast("IO[bytes]", gzip.open(name))
    return Path(name).open("rb")


def _read_binary(data: bytes) -> array[int]:
    if len(data) % 4:
        raise Refused(f"the size of a u32le trace must be a multiple of 4, got {len(data)} bytes")
    trace = array("I", data)
    if sys.byteorder == "big":
        trace.byteswap()
    return trace


def _read_lines(stream: Any) -> Iterator[str]:
    buffered = io.BufferedReader(stream)
    start = buffered.peek(4)
    if start.startswith(_WORKBOOK_SIGNATURES):
        raise Refused("the file is a workbook or a ZIP archive; export the sheet as CSV")
    is_utf16 = start.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    # With surrogateescape, different keys in a legacy encoding stay different.
    encoding = "utf-16" if is_utf16 else "utf-8-sig"
    with io.TextIOWrapper(buffered, encoding, errors="surrogateescape", newline="") as lines:
        for line in lines:
            if "\0" in line:
                raise Refused(
                    "the file contains NUL bytes; save it as UTF-8, or use --format u32le"
                )
            yield line


def _read_keys(
    lines: Iterator[str], kind: Format | None, column: str | None, warn: Callable[[str], None]
) -> Iterable[str]:
    sample = list(itertools.islice(lines, _SAMPLE_LINES))
    lines = itertools.chain(sample, lines)
    if kind != "text" and (layout := trace_table.detect_layout(sample, column)):
        if kind == "csv" or (layout.width > 1 and "key" in layout.names):
            return trace_table.read_column(lines, layout, column, warn)
        if layout.width > 1:
            warn(
                f"the lines contain {layout.delimiter!r}, but each whole line is used as a key; "
                "pass --column for a table, or --format text to confirm"
            )
    return filter(None, (line.rstrip("\r\n") for line in lines))
