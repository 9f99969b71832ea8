"""Argument checks name the parameter and normalize ordinary inputs."""

import enum
import math
from datetime import timedelta
from uuid import UUID

import pytest

from fencepost import Refused
from fencepost._core import validate


def test_duration_accepts_seconds_and_timedelta():
    assert validate.seconds("ttl", timedelta(minutes=1)) == validate.seconds("ttl", 60) == 60


@pytest.mark.parametrize("value", [-1, 11, math.nan, "1", True, None, timedelta(days=1)])
@pytest.mark.parametrize("check", [validate.seconds, validate.number, validate.integer])
def test_invalid_value_names_its_parameter(check, value):
    with pytest.raises(Refused, match="limit"):
        check("limit", value, 0, 10)


def test_keys_become_plain_strings():
    member = enum.Enum("Kind", {"A": "a"}, type=str).A
    keys = [validate.key("key", value) for value in (member, 1, UUID(int=0))]
    assert keys == ["a", "1", str(UUID(int=0))]
    assert {type(key) for key in keys} == {str}
