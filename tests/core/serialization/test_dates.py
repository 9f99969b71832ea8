"""Dates keep their types while freezegun has replaced their classes, and after that."""

import datetime
import subprocess
import sys
from pathlib import Path

import pytest
from freezegun.api import FakeDate, FakeDatetime

import support
from fencepost._core.serialization.dates import replaced_class

PROGRAM = Path(support.__file__).with_name("programs") / "frozen_time.py"


@pytest.fixture
def run(server_url, namespace):
    def run(first_use):
        command = [sys.executable, PROGRAM, server_url, namespace, first_use]
        return subprocess.run(command, capture_output=True, text=True, check=False)

    return run


@pytest.mark.parametrize("first_use", ["before", "during"])
def test_dates_come_back_unchanged_and_without_a_warning(run, first_use):
    result = run(first_use)
    assert (result.returncode, result.stdout) == (0, ""), result.stderr


def test_control_tables_with_the_replaced_classes_lose_dates(run):
    result = run("control")
    assert "cannot be stored" in result.stderr or " became " in result.stdout


def test_ordinary_subclass_is_no_replacement():
    class Moment(datetime.datetime):
        pass

    classes = [FakeDate, FakeDatetime, Moment, datetime.date, datetime.datetime, list[int]]
    assert [*map(replaced_class, classes)] == [datetime.date, datetime.datetime, *[None] * 4]
