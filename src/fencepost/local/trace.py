"""Read traces of cache keys from text, binary and spreadsheet exports.

For a spreadsheet export, ``csv.Sniffer`` does not skip title rows and can mistake a character of
the keys for the delimiter. This module searches for the header instead, and otherwise picks the
most consistent delimiter.
"""

from __future__ import annotations

import codecs
import csv
import gzip
import io
import itertools
import lzma
import re
import sys
import zlib
from array import array
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any, Final, Literal, cast

from fencepost.errors import Refused
from fencepost.observe import log

Format = Literal["text", "u32le", "csv"]
_FORMATS: Final[dict[str, Format]] = {".u32le": "u32le", ".csv": "csv", ".tsv": "csv"}
_WORKBOOK_SIGNATURES: Final = (b"PK\x03\x04", b"\xd0\xcf\x11\xe0")
_SAMPLE_LINES: Final = 200
_DELIMITERS: Final = "\t;,|"  # Ties go to the first, because "a;1,5" has a decimal comma.
_NUMBER_OR_TIME: Final = re.compile(r"[-+]?\d[\d.,:/TZ +-]*")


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
    if kind != "text" and (layout := detect_layout(sample, column)):
        if kind == "csv" or (layout.width > 1 and "key" in layout.names):
            return read_column(lines, layout, column, warn)
        if layout.width > 1:
            warn(
                f"the lines contain {layout.delimiter!r}, but each whole line is used as a key; "
                "pass --column for a table, or --format text to confirm"
            )
    return (line.rstrip("\r\n") for line in lines if line.strip())


@dataclass(frozen=True, slots=True)
class Layout:
    """The shape of a table."""

    delimiter: str
    title_rows: int
    first_row: list[str]
    has_header: bool

    @property
    def width(self) -> int:
        return len(self.first_row)

    @property
    def names(self) -> list[str]:
        return [cell.casefold() for cell in self.first_row] if self.has_header else []


def detect_layout(sample: list[str], column: str | None) -> Layout | None:
    """Infer a layout from the first lines of a file. Return None if they are all blank."""
    tables = {delimiter: list(_rows(sample, delimiter)) for delimiter in _DELIMITERS}
    if not all(tables.values()):
        return None
    name = "key" if column is None else column.strip().casefold()
    if name.isdecimal() and any(int(name) < len(row) for rows in tables.values() for row in rows):
        name = "key"  # The column is an index, which must not be matched against the data.
    named = [
        Layout(delimiter, index, rows[index], has_header=True)
        for delimiter, rows in tables.items()
        if (index := _find_header(rows, name)) is not None
    ]
    if named:
        return max(named, key=lambda layout: layout.width)
    del tables["|"]  # Without a header, a bar is more likely to be part of a key.
    delimiter = max(tables, key=lambda delimiter: _consistency(tables[delimiter]))
    if not _consistency(tables[delimiter]):
        delimiter = ","
    rows = tables[delimiter]
    # A title fills one cell of a table whose rows usually fill several.
    usual = Counter(map(_filled, rows)).most_common(1)[0][0]
    titles = next(index for index, row in enumerate(rows) if _filled(row) >= min(usual, 2))
    return Layout(delimiter, titles, rows[titles], _starts_with_labels(rows[titles:]))


def read_column(
    lines: Iterable[str], layout: Layout, column: str | None, warn: Callable[[str], None]
) -> Iterator[str]:
    """Yield the keys of a table, skipping titles, headers and blank rows."""
    index = _column_index(layout, column, warn)
    if layout.title_rows:
        warn(f"skipped {layout.title_rows} title row(s) above the table")
    rows = _rows(lines, layout.delimiter, strict=True)
    missing = 0
    for row in itertools.islice(rows, layout.title_rows + layout.has_header, None):
        if layout.has_header and layout.width > 1 and row == layout.first_row:
            continue  # Concatenated exports repeat the header.
        if index < len(row) and row[index]:
            yield row[index]
        else:
            missing += 1
    if missing:
        warn(f"skipped {missing:,} row(s) with no key in column {index}")


def _column_index(layout: Layout, column: str | None, warn: Callable[[str], None]) -> int:
    name = "key" if column is None else column.strip()
    if name.isdecimal() and int(name) < layout.width:
        return int(name)
    if name in layout.first_row:
        return layout.first_row.index(name)
    if name.casefold() in layout.names:
        return layout.names.index(name.casefold())
    if column is not None:
        raise Refused(f"column {column} not found; the first row is {layout.first_row}")
    if layout.width > 1:
        warn(
            f"no column is named 'key', so the first of {layout.first_row} is used; "
            "pass --column to choose one, or --format text to use whole lines"
        )
    return 0


def _rows(lines: Iterable[str], delimiter: str, strict: bool = False) -> Iterator[list[str]]:
    reader = csv.reader(lines, delimiter=delimiter, skipinitialspace=True, strict=strict)
    try:
        for row in reader:
            cells = [cell.strip() for cell in row]
            if any(cells):
                yield cells
    except csv.Error as error:
        raise Refused(f"line {reader.line_num} is not valid CSV: {error}") from error


def _find_header(rows: list[list[str]], name: str) -> int | None:
    matches = [index for index, row in enumerate(rows) if name in map(str.casefold, row)]
    if not matches:
        return None
    first = matches[0]
    # The name can also be a value in a table without a header. Such a row resembles those above it.
    below_titles = all(_filled(row) < _filled(rows[first]) for row in rows[:first])
    is_unique_label = len(matches) == 1 and not any(map(_NUMBER_OR_TIME.fullmatch, rows[first]))
    return first if below_titles or is_unique_label else None


def _starts_with_labels(rows: list[list[str]]) -> bool:
    """Return whether the first row has text above a column of numbers or times."""
    return any(
        label
        and values
        and not _NUMBER_OR_TIME.fullmatch(label)
        and all(map(_NUMBER_OR_TIME.fullmatch, values))
        for label, *values in zip(*rows, strict=False)
    )


def _consistency(rows: list[list[str]]) -> float:
    """Return the fraction of rows with the most common width, or 0 if that width is 1."""
    width, count = Counter(map(len, rows)).most_common(1)[0]
    return count / len(rows) if width > 1 else 0


def _filled(row: list[str]) -> int:
    return sum(map(bool, row))
