"""Traces in the forms that spreadsheets save."""

import json

import pytest
from click.testing import CliRunner

from fencepost import Refused
from fencepost.cli.main import main
from fencepost.local.trace import read_trace


@pytest.mark.parametrize("name", ["trace.CSV", "trace.txt"])
@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "cp1252"])
@pytest.mark.parametrize("delimiter", ",;\t|")
def test_export_with_title_and_blank_rows(tmp_path, name, encoding, delimiter):
    text = 'Reads,\r\n,\r\nTime, Key \r\n1,ä\r\n2,"ö,x"\r\n\r\n3,ä\r\n,\r\n'
    (tmp_path / name).write_bytes(text.replace(",", delimiter).encode(encoding))
    assert list(read_trace(tmp_path / name)) == [0, 1, 0]


@pytest.mark.parametrize(
    ("text", "column", "warns"),
    [
        ("sep=;\nkey;n\na;1\nb;2\na;3", None, True),
        ("a;1,5\nb;2,5\na;3,5", None, True),
        ("a,0\nb,1\na,2", "0", False),
        ("1,a\n2,b\n3,a", "1", False),
        ("a,1\nkey,2\na,3", "0", False),
        ("Reads\ntime;url\n1;a\n2;b\n3;a", "1", True),
        ("time;url\n1;a\n2;b\ntime;url\n3;a", "URL", False),
        ("n,2024\n1,a\n2,b\n3,a", "2024", False),
        ("key\nx;a\nx;b\nx;a", None, False),
        ("x|a\nx|b\nx|a", None, False),
        ("key,n\na,1\n,2\nb,3\na,4", None, True),
    ],
)
def test_key_column_is_found_and_guesses_are_reported(tmp_path, text, column, warns):
    path, warnings = tmp_path / "trace.csv", []
    path.write_text(text)
    assert list(read_trace(path, column=column, warn=warnings.append)) == [0, 1, 0]
    assert bool(warnings) == warns


@pytest.mark.parametrize(
    ("data", "expected"), [(b"PK\x03\x04", "workbook"), (b'key\n"a\nb\n', "line 3")]
)
def test_unreadable_table_names_the_problem(tmp_path, data, expected):
    (tmp_path / "trace.csv").write_bytes(data)
    with pytest.raises(Refused, match=expected):
        read_trace(tmp_path / "trace.csv")


def test_possible_table_on_stdin_warns_and_keeps_json_valid():
    result = CliRunner().invoke(main, ["simulate", "-", "--json"], input="a;1\na;2\n")
    assert json.loads(result.stdout)["keys"] == 2
    assert "--column" in result.stderr
