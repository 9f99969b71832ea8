"""Dates keep their types while freezegun has replaced their classes, and after that."""

import datetime
import runpy
import subprocess
import sys
from pathlib import Path
from unittest import mock

import pytest
from freezegun.api import FakeDate, FakeDatetime

import support
from fencepost._serialization import dates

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


def test_standard_classes_are_found_while_a_mock_replaces_them():
    with mock.patch("datetime.date"), mock.patch("datetime.datetime"):
        standard = runpy.run_path(dates.__file__)["Standard"]
    assert (standard.date, standard.datetime) == (datetime.date, datetime.datetime)


def test_ordinary_subclass_is_no_replacement():
    class Moment(datetime.datetime):
        pass

    classes = [FakeDate, FakeDatetime, Moment, datetime.date, datetime.datetime, list[int]]
    assert [*map(dates.replaced_class, classes)] == [datetime.date, datetime.datetime, *[None] * 4]
