"""Traces in the forms that spreadsheets save."""

import pytest
from click.testing import CliRunner

from fencepost import Refused
from fencepost.cli.main import main
from fencepost.local.trace import read_trace


@pytest.mark.parametrize("name", ["trace.CSV", "trace.txt"])
@pytest.mark.parametrize("encoding", ["utf-8-sig", "cp1252"])
@pytest.mark.parametrize("delimiter", ",;\t|")
def test_export_with_blank_rows(tmp_path, name, encoding, delimiter):
    text = '\r\nTime, Key \r\n1,ä\r\n2,"ö,x"\r\n\r\n3,ä\r\n,\r\n'
    (tmp_path / name).write_bytes(text.replace(",", delimiter).encode(encoding))
    assert list(read_trace(tmp_path / name)) == [0, 1, 0]


@pytest.mark.parametrize(
    ("text", "column", "warns"),
    [
        ("1,5;a\n2,5;b\n3,5;a", "1", False),
        ("a,0\nb,1\na,2", "0", False),
        ("a,1\nkey,2\na,3", "0", False),
        ("n,key\n1,a\n2,b\n3,a", "1", False),
        ("time;url\n1;a\n2;b\ntime;url\n3;a", "URL", False),
        ("n,2024\n1,a\n2,b\n3,a", "2024", False),
        ("key\nx;a\nx;b\nx;a", None, False),
        ("x|a\nx|b\nx|a", "0", False),
        ("key,n\na,1\n,2\nb,3\na,4", None, True),
    ],
)
def test_key_column_is_read(tmp_path, text, column, warns):
    path, warnings = tmp_path / "trace.csv", []
    path.write_text(text)
    assert list(read_trace(path, column=column, warn=warnings.append)) == [0, 1, 0]
    assert bool(warnings) == warns


@pytest.mark.parametrize(
    ("data", "column", "expected"),
    [
        (b"PK\x03\x04\x14\0", None, "workbook"),
        ("key\na\n".encode("utf-16"), None, "UTF-8"),
        (b'key\n"a\nb\n', None, "unexpected end"),
        (b"format,block\n2,7\n2,8\n", None, "--column"),
        (b"Reads\ntime;key\n1;a\n", None, "title"),
        (b"Reads\n1;a\n", "0", "title"),
        (b"n,key\n1,a,b\n", None, "double quotes"),
    ],
)
def test_unreadable_table_names_the_problem(tmp_path, data, column, expected):
    (tmp_path / "trace.csv").write_bytes(data)
    with pytest.raises(Refused, match=expected):
        read_trace(tmp_path / "trace.csv", column=column)


@pytest.mark.parametrize(
    ("options", "output"),
    [([], "--column"), (["--column", "0"], '"keys": 1'), (["--format", "text"], '"keys": 2')],
)
def test_possible_table_on_stdin_needs_an_option(options, output):
    result = CliRunner().invoke(main, ["simulate", "-", "--json", *options], input="a;1\na;2\n")
    assert output in result.output
    assert (result.exit_code == 0) == bool(options)


@pytest.mark.parametrize("name", ["requests.log", "requests.csv"])
@pytest.mark.parametrize(
    ("text", "column"),
    [
        ("1 a 512\n2 b 512\n3 a 512\n", "1"),
        ("time key size\r\n1 a 5\r\n2 b 5\r\n3 a 5\r\n", None),
        ("  time  Key  \n-----  ---\n     9  a  \n\n    10  b\n   100  a\n", None),
        ("# time key\n1 a\n2 b\n3 a\n", None),
        ('time request\n1 "GET /a,b"\n2 "GET /b"\n3 "GET /a,b"\n', "request"),
        ("1 x|a\n2 x|b\n3 x|a\n", "1"),
        ("1|a\n2|b\n3|a\n", "1"),
        ("a | 1\nb | 2\na | 3\n", "0"),
        (" time | key\n------+-----\n 1 | a\n 2 | b\n 3 | a\n", None),
        ("cache key\nGET a\nGET b\nGET a\n", "Cache key"),
        ("key\na \nb\n a\n", None),
    ],
)
def test_table_of_a_log_or_a_shell_is_read(tmp_path, name, text, column):
    (tmp_path / name).write_bytes(text.encode())
    assert list(read_trace(tmp_path / name, column=column, warn=pytest.fail)) == [0, 1, 0]


@pytest.mark.parametrize("separator", [" ", "   ", "|", "\N{NO-BREAK SPACE}"])
def test_whole_lines_of_a_table_are_keys_only_on_request(tmp_path, separator):
    (path := tmp_path / "requests.log").write_text(f"1{separator}a\n2{separator}a\n", "utf-8")
    with pytest.raises(Refused, match=r"--column.*--format text"):
        read_trace(path)
    assert list(read_trace(path, "text")) == [0, 1]


@pytest.mark.parametrize(
    "text", ["time key\n2027-01-10 10:00 a\n", "user key size\nann a 5\n    b 5\n", "my key\na\n"]
)
def test_row_whose_spaces_shift_the_key_is_refused(tmp_path, text):
    (tmp_path / "requests.log").write_text(text)
    with pytest.raises(Refused, match="double quotes"):
        read_trace(tmp_path / "requests.log")


def test_comma_in_a_table_with_spaces_is_reported(tmp_path):
    (tmp_path / "requests.log").write_text("10:00:00,123 a\n10:00:00,456 a\n")
    read_trace(tmp_path / "requests.log", column="1", warn=(warnings := []).append)
    assert "keys such as '123 a'" in warnings[0]


@pytest.mark.parametrize(("name", "trace"), [("one.csv", [0, 1, 0]), ("one.log", [0, 0, 0])])
def test_first_column_is_split_at_spaces_unless_the_file_is_a_csv(tmp_path, name, trace):
    (tmp_path / name).write_text("GET /a\nGET /b\nGET /a\n")
    assert list(read_trace(tmp_path / name, column="0", warn=(warnings := []).append)) == trace
    assert ["if spaces separate" in each for each in warnings] == [True] * name.endswith("csv")
