"""Feed mutated inputs to each parser, which must return a valid result or its documented error.

``FUZZ_RUNS`` sets the number of inputs per parser and ``FUZZ_SEED`` selects them. ``make fuzz`` uses
many runs and a new seed. Add each failing input to ``test_regressions.py``.
"""

import base64
import copy
import os
import random
from datetime import UTC, datetime
from zoneinfo import ZoneInfo

import pytest

from fencepost import Refused
from fencepost._serialization.codec import Codec, Undecodable
from fencepost.cache import format as entry_format
from fencepost.jobs.cron.expression import Cron
from fencepost.jobs.encoding import record
from fencepost.likes.protocol.lists import read_cursor, write_cursor
from fencepost.wire.config import parse_endpoint
from support.values import EXAMPLES, NOON

RUNS = int(os.environ.get("FUZZ_RUNS", "1000"))
SEED = os.environ.get("FUZZ_SEED", "0")
FRAGMENTS = [
    *(text.encode() for text in [*'-+*/,:;@?&=#%[]{}" \n\0²٣℀', "0", "-1", "nan", "1e999", "%ff"]),
    *(b"9" * length for length in (20, 400, 5000)),
    b"\xcf" + b"\xff" * 8,  # The largest msgpack integer.
    b"\x91" * 3000,  # Deeply nested msgpack arrays.
]
ZONED = [NOON, {"at": NOON.astimezone(ZoneInfo("Europe/Berlin"))}]


def mutate(rng, samples):
    data = bytearray(rng.choice(samples))
    for _ in range(rng.choice((1, 1, 2, 4))):
        start = rng.randrange(len(data) + 1)
        match rng.randrange(5):
            case 0 | 1:  # Keeping the length lets the input pass length checks.
                data[start : start + 1] = rng.randbytes(1)
            case 2:
                data[start : start + rng.randrange(3)] = rng.choice(FRAGMENTS)
            case 3:
                del data[start : start + rng.choice((1, 4, len(data)))]
            case _:
                other = rng.choice(samples)
                data[start:] = other[rng.randrange(len(other)) :]
    return bytes(data)


def fuzz(parse, samples, rejection, runs=RUNS):
    """Fail with one input for each type of unexpected exception."""
    for sample in samples:
        parse(sample)
    rng, failures = random.Random(SEED), {}
    for _ in range(runs):
        data = mutate(rng, samples)
        try:
            parse(data)
        except rejection:
            pass
        except Exception as error:
            failures.setdefault(type(error), []).append(f"{error!r} for {data!r}")
    if failures:
        pytest.fail(
            "\n".join([f"FUZZ_SEED={SEED}", *(min(found, key=len) for found in failures.values())])
        )


def as_text(data):
    return data.decode(errors="surrogateescape")


def test_control_unexpected_exception_is_reported():
    with pytest.raises(pytest.fail.Exception, match="ValueError"):
        fuzz(int, [b"12"], Refused, runs=100)


def test_cache_entries():
    codec = Codec()

    def parse(data):
        entry = entry_format.decode(data, "key", codec)
        assert len(entry.token) == entry_format.TOKEN_CHARS
        assert entry.revision is None or entry.revision >= 0
        assert entry.offset >= 0

    samples = []
    for writer in (codec, Codec(format="json"), Codec(zstd_above=1)):
        letter, value = writer.encode({"items": ["abc"] * 20})
        header = entry_format.Header("key", 1, 2, 3, False, letter, {"tag": "v"})
        samples.append(entry_format.encode("t" * 22, "0" * 19, 1000, header, value))
    fuzz(parse, samples, entry_format.Unreadable)


@pytest.mark.parametrize(
    ("annotation", "value"), EXAMPLES, ids=[type(value).__name__ for _, value in EXAMPLES]
)
def test_typed_values(annotation, value):
    codec = Codec().for_function("load", annotation)
    stored = [codec.encode(value), codec.durable.encode(value)]
    samples = [letter.encode() + data for letter, data in stored]
    fuzz(lambda data: codec.decode(as_text(data[:1]), data[1:]), samples, Undecodable, RUNS // 5)


def test_columns():
    codec = Codec(max_bytes=100_000)
    columns = [[value, None, copy.deepcopy(value)] for _, value in EXAMPLES]
    samples = [data for letter, data in map(codec.encode, columns) if letter == "c"]
    fuzz(lambda data: codec.decode("c", data), samples, Undecodable)


def test_job_records():
    def parse(data):
        assert isinstance(record.parse_header(data), record.Header)
        body = record.unpack(data)
        assert (type(body.task), type(body.args), type(body.kwargs)) == (str, list, dict)

    header = record.head(20, 5, 3, "-", "-", 60)
    metadata = record.Metadata(headers={"trace": "1"}, expires="+1000")
    bodies = [
        record.pack("send", (1,), {}, 1000),
        record.pack("send", ZONED, {"n": 1}, 1000, metadata),
    ]
    fuzz(parse, [header + body for body in bodies], record.Unreadable)


def test_job_results():
    samples = [record.pack_value(value, "result") for value in (ZONED, {"sent": [1, "a"]})]
    fuzz(record.unpack_value, samples, record.Unreadable)


def test_urls():
    """Parsing opens no connection and resolves no name."""
    samples = [
        b"redis://user:p%40ss@cache.invalid:6379/2?protocol=2&client_name=app",
        b"valkey://[::1]:7000?socket_timeout=1.5&max_connections=4&health_check_interval=3",
        b"unix://:secret@/run/example.sock?db=1",
        b"redis+cluster://a.invalid:7000,b.invalid:7001",
        b"redis+sentinel://:secret@a.invalid:26379,b.invalid/primary/1",
    ]
    fuzz(lambda data: parse_endpoint(as_text(data)), samples, Refused)


def test_cron_expressions():
    start = datetime(2024, 3, 30, tzinfo=UTC)  # The day before a clock change in Berlin.

    def parse(data):
        times = [
            time.timestamp() for time in Cron(as_text(data), "Europe/Berlin").preview(2, start)
        ]
        assert times == sorted(set(times))
        assert all(time > start.timestamp() for time in times)

    samples = [
        b"*/15 1-5 * * mon-fri",
        b"30 2 1,15 jan-dec/2 *",
        b"0 0 L * *",
        b"0 9 * * 5#2",
        b"@daily",
    ]
    fuzz(parse, samples, Refused)


@pytest.mark.parametrize("layer", ["base64", "json"])
def test_page_cursors(layer):
    def parse(data):
        cursor = read_cursor(
            as_text(base64.urlsafe_b64encode(data) if layer == "json" else data), 10
        )
        assert read_cursor(write_cursor(cursor), 10) == cursor

    samples = [b'[1700000000000000,"user"]', b"[0,42]"]
    if layer == "base64":
        samples = list(map(base64.urlsafe_b64encode, samples))
    fuzz(parse, samples, Refused)
