"""Read traces of cache keys from text files, binary files and tables, and record new ones."""

import contextlib
import csv
import gzip
import hashlib
import io
import itertools
import lzma
import os
import re
import secrets
import sys
import threading
import zlib
from array import array
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import IO, Final, Literal, cast

from fencepost._core.text import brief
from fencepost.errors import Refused
from fencepost.observe import log

Format = Literal["text", "u32le", "csv"]
_FORMATS: Final[dict[str, Format]] = {".u32le": "u32le", ".csv": "csv", ".tsv": "csv"}
_DELIMITERS: Final = "\t;,"
_DELIMITER: Final = re.compile(f"[{_DELIMITERS}]")
_RULE: Final = re.compile(r"[ |+]*[-=]{3}[-=+| ]*\n?")  # SQL shells print one below the header.
_ANY_SEPARATOR: Final = re.compile(rf"[{_DELIMITERS}|\s]")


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
            table with tabs, semicolons, commas, bars or spaces between its columns. By default the
            file's name determines the format, and a first row with a column named ``key`` marks a
            table.
        column: The name of a table's key column, which is ``key`` by default. For a table without
            a header, its zero-based index.
        warn: Receives a message about rows that have no key, or may have been split wrongly.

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
                trace = _read_text(_read_lines(stream), kind, column, warn, suffix in _FORMATS)
    except (Refused, EOFError, zlib.error, lzma.LZMAError, csv.Error) as error:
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


def _read_lines(stream: IO[bytes]) -> Iterator[str]:
    # With surrogateescape, different keys in a legacy encoding stay different.
    with io.TextIOWrapper(stream, "utf-8-sig", errors="surrogateescape") as lines:
        for line in lines:
            if "\0" in line:
                raise Refused(
                    "the file is not UTF-8 text; if it is a workbook or has another encoding, "
                    "export it as CSV in UTF-8"
                )
            yield line


def _read_text(
    lines: Iterator[str],
    kind: Format | None,
    column: str | None,
    warn: Callable[[str], None],
    is_named_csv: bool,
) -> array[int]:
    first = next(filter(str.strip, lines), "")
    delimiter = _delimiter_of(first, column)
    if delimiter == " " and is_named_csv and column == "0":
        delimiter = (
            ","  # A CSV file with one column has no delimiter, and its keys may have spaces.
        )
    header = first.removeprefix("# ")  # NumPy and gnuplot write a header as a comment.
    names = [name.strip().strip('"').casefold() for name in header.split(delimiter)]
    keys: Iterator[str]
    if first and (kind == "csv" or (kind is None and len(names) > 1 and "key" in names)):
        kind = "csv"
        keys = _read_column(itertools.chain([header], lines), delimiter, column, warn)
    else:
        has_header = kind is None and names == ["key"]
        keys = filter(None, map(str.strip, itertools.chain([] if has_header else [first], lines)))
    ids: dict[str, int] = {}
    trace = array("Q", (ids.setdefault(key, len(ids)) for key in keys))
    if kind is None and sum(1 for key in ids if _ANY_SEPARATOR.search(key)) > len(ids) / 2:
        raise Refused(
            "its lines look like a table; if it is one, remove any title above its header, and pass "
            "--column with the name of the keys' column, or its index from 0 if there is no header. "
            "If each whole line is a key, pass --format text"
        )
    may_be_split_wrongly = delimiter != " " and (column or "").isdecimal() and "key" not in names
    if may_be_split_wrongly and sum(" " in key for key in ids) > len(ids) / 2:
        warn(
            f"the columns were split at {delimiter!r}, which gives keys such as "
            f"{brief(next(key for key in ids if ' ' in key))}; if spaces separate the columns, "
            "save the keys' column as a file of its own"
        )
    return trace


def _delimiter_of(first: str, column: str | None) -> str:
    """Return the delimiter of a table's first line. Beside another one, a comma is a decimal mark."""
    unquoted = re.sub('"[^"]*"', '""', first.strip(" \n"))
    name = (column or "").strip()
    # Without a header, a bar is part of a key, unless spaces surround it or no other column exists.
    has_bars = not name.isdecimal() or " | " in unquoted or (name != "0" and " " not in unquoted)
    has_spaces = unquoted.casefold() != name.casefold()  # One column may be named "cache key".
    candidates = _DELIMITERS + "|" * has_bars + " " * has_spaces
    return next((each for each in candidates if each in unquoted), ",")


def _read_column(
    lines: Iterator[str], delimiter: str, column: str | None, warn: Callable[[str], None]
) -> Iterator[str]:
    """Yield the keys of a table, without its headers and blank rows."""
    lines = itertools.filterfalse(_RULE.fullmatch, lines)
    if delimiter == " ":
        lines = map(str.strip, lines)
    reader = csv.reader(lines, delimiter=delimiter, skipinitialspace=True, strict=True)
    rows = filter(any, ([cell.strip() for cell in row] for row in reader))
    first = next(rows, [])
    names, name = [cell.casefold() for cell in first], (column or "key").strip()
    is_index = name.isdecimal() and int(name) < len(first)
    if not is_index and name.casefold() not in names:
        raise Refused(
            f"its first row, {first[:20]}, has no column {name}; if that is a title, remove it. "
            "Otherwise pass --column with the name of the keys' column, or its index from 0 if there "
            "is no header"
        )
    if is_index:
        index = int(name)
    elif name in first:
        index = first.index(name)
    else:
        index = names.index(name.casefold())
    has_header = not is_index or "key" in names
    missing = 0
    for row in itertools.chain([] if has_header else [first], rows):
        if delimiter == " " and len(row) != len(first):  # Its key could be in any column.
            raise Refused(
                f"spaces split {row[:20]} into other columns than the first row, {first[:20]}; if "
                "each whole line is a key, pass --format text. Otherwise remove any title or summary, "
                "and put each value that is empty or contains a space in double quotes"
            )
        if any(row[len(first) :]) or (len(first) == 1 and is_index and _DELIMITER.search(row[0])):
            raise Refused(
                f"{row[:20]} has more columns than the first row; if that row is a title, remove it. "
                "Otherwise put each value that contains a delimiter in double quotes"
            )
        if index >= len(row) or not row[index]:
            missing += 1
        elif not (has_header and len(first) > 1 and row == first):  # Joined exports repeat it.
            yield row[index]
    if missing:
        warn(f"skipped {missing:,} row(s) with no key in column {index}")


# -- Sample the keys that a process reads into a trace for `fencepost simulate`.
#
# Recording happens in the client. `MONITOR` would slow the server and expose other clients' data,
# and keyspace notifications do not report hits.
#
# The recorder keeps every request for a fraction of the keys, as in Waldspurger, Park, Garthwaite and
# Ahmad, "Efficient MRC construction with SHARDS" (FAST 2015). Reuse distances shrink in proportion,
# so a cache of 100 entries on 10% of the keys predicts a cache of 1,000 entries on all of them.
#
# Each request is stored as a 4-byte keyed hash. The secret is random for each recording and is never
# saved, so the keys cannot be recovered by guessing.

_BLOCK: Final = 8192  # Requests to buffer before writing.
_RANGE: Final = 1 << 32


class Recorder:
    """Writes a sample of key accesses to a file. It is thread-safe.

    Args:
        path: The output file, which is overwritten. A new file is readable only by its owner.
        rate: The fraction of keys to sample, above 0 and at most 1.
        limit: The maximum number of requests to write.

    Raises:
        Refused: ``rate`` or ``limit`` is out of range.
        OSError: The file cannot be created.
    """

    def __init__(self, path: Path | str, rate: float = 1.0, limit: int = 10_000_000) -> None:
        if not 0 < rate <= 1:
            raise Refused(f"rate must be above 0 and at most 1, got {rate!r}")
        if limit < 1:
            raise Refused(f"limit must be at least 1, got {limit!r}")
        self.path, self.rate, self.limit = Path(path), rate, limit
        self.written = 0
        self.seen = 0
        """The number of requests, sampled or not, before the limit was reached."""
        self._full = False
        self._secret = secrets.token_bytes(32)
        self._threshold = int(rate * _RANGE)
        self._pending = array("I")
        self._lock = threading.Lock()
        self._pid = os.getpid()
        handle = os.open(self.path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
        self._file = os.fdopen(handle, "wb")

    def see(self, key: str | bytes) -> None:
        """Record one access to ``key``."""
        if self._full:
            return
        self.seen += 1  # Threads may lose a few increments, which barely affects the ratio.
        data = key if isinstance(key, bytes) else key.encode("utf-8", "surrogatepass")
        digest = hashlib.blake2b(data, digest_size=8, key=self._secret).digest()
        # One half of the hash selects the sample. The other is stored, so ids use all 32 bits.
        if int.from_bytes(digest[4:], "little") >= self._threshold:
            return
        with self._lock:
            if self._file.closed or self._pid != os.getpid() or self._remaining() <= 0:
                return
            self._pending.append(int.from_bytes(digest[:4], "little"))
            self._full = self._remaining() <= 0
            if len(self._pending) >= _BLOCK:
                self._write()

    def close(self) -> None:
        """Write the buffered requests and close the file. Later accesses are ignored."""
        with self._lock:
            if not self._file.closed and self._pid == os.getpid():
                self._write()
                self._file.close()

    def _remaining(self) -> int:
        return self.limit - self.written - len(self._pending)

    def _write(self) -> None:
        block = self._pending
        if sys.byteorder == "big":
            block.byteswap()
        try:
            self._file.write(block.tobytes())
            self._file.flush()
            self.written += len(block)
        except OSError:  # A full disk stops the recording but not the application.
            with contextlib.suppress(OSError):  # Closing tries to flush again.
                self._file.close()
        self._pending = array("I")
