"""Inputs that fuzzing found to raise an undocumented exception."""

import pytest
from msgspec.msgpack import Ext, encode

from fencepost.jobs.encoding import record
from support.values import NOON

CORRUPT_RESULTS = {
    "empty": b"",
    "deep nesting": b"\x91" * 3000,
    "invalid timestamp": b"\xc7\x01\xff\x00",
    "incomplete zone": encode(Ext(126, encode([NOON, [[0.0]]]))),
    "huge UTC offset": encode(Ext(126, encode([NOON, [[1e100, None]]]))),
}


@pytest.mark.parametrize("name", CORRUPT_RESULTS)
def test_corrupt_job_result_is_unreadable(name):
    with pytest.raises(record.Unreadable):
        record.unpack_value(CORRUPT_RESULTS[name])
