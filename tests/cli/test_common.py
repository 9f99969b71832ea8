"""Output and parameters that all commands share."""

import json
import math
import subprocess
import sys
from datetime import date

import click
import pytest

from fencepost.cli.output import echo, echo_json
from fencepost.cli.params import DURATION


def test_package_runs_as_a_module():
    assert b"fencepost" in subprocess.check_output([sys.executable, "-m", "fencepost", "--version"])


@pytest.mark.parametrize(
    ("text", "seconds"), [("1.5", 1.5), ("90s", 90), ("250ms", 0.25), ("1h10m", 4200)]
)
def test_duration_accepts_units(text, seconds):
    assert DURATION.convert(text, None, None) == seconds


@pytest.mark.parametrize("text", ["", "soon", "-1", "nan", "5x", "1h5"])
def test_invalid_duration_is_rejected(text):
    with pytest.raises(click.BadParameter):
        DURATION.convert(text, None, None)


def test_control_characters_are_escaped(capsys):
    echo("é\x1b]0;title\x07\n\x9b\u202e")
    assert capsys.readouterr().out == "é\\x1b]0;title\\x07\\n\\x9b\\u202e\n"


def test_json_contains_real_values(capsys):
    echo_json({"n": 1, "day": date(2026, 1, 2), "never": math.inf, "ids": (True,)})
    assert json.loads(capsys.readouterr().out) == {
        "n": 1,
        "day": "2026-01-02",
        "never": None,
        "ids": [True],
    }
