"""No comment, quoting or white space hides a write. Real databases decide what is one."""

import contextlib
import random
import re

import pytest
from sqlalchemy import create_engine

from fencepost._transactions import statements
from fencepost._transactions.statements import may_write

FRAGMENTS = [*"'\"`\\;#[]\r\n\t ", "--", "/*", "*/", "$$", "\r\n", " SELECT 1 ", "; SELECT "]
COMMENTS = ["--{}\n", "-- {}\n", "-- {}\r", "#{}\n", "/*{}*/", "/* /*{}*/ SELECT */"]
QUOTES = ["'{}'", "E'{}'", "$${}$$", "$é${}$é$", '1 AS "a{}"', "1 AS `a{}`", "1 AS [a{}]"]
WRITES = [
    "~UPDATE t~SET a = 1~",
    "~SELECT ?~;~UPDATE t~SET a = 1;~SELECT ?",
    "~WITH w AS (SELECT ?)~UPDATE t SET a = 1~",
]


def disguised(chance, template, fragments=FRAGMENTS, comments=COMMENTS, quotes=QUOTES):
    """Replace each ~ with a comment or white space, and each ? with something quoted."""

    def fill(mark):
        forms = quotes if mark[0] == "?" else chance.choice([comments, " \n\t\f"])
        return chance.choice(forms).format(
            "".join(chance.choices(fragments, k=chance.randrange(3)))
        )

    return re.sub(r"[~?]", fill, template)


def hidden_writes(url):
    """Return the texts that count as reads, although the database ran their UPDATE."""
    chance = random.Random(0)
    texts = [disguised(chance, chance.choice(WRITES)) for _ in range(20_000)]
    several_statements = {"client_flag": 1 << 16} if url.startswith(("mysql", "maria")) else {}
    engine = create_engine(url, isolation_level="AUTOCOMMIT", connect_args=several_statements)
    with engine.connect() as connection:
        cursor = connection.connection.cursor()
        cursor.execute("CREATE TABLE t AS SELECT 0 AS a")

        def writes(text):
            with contextlib.suppress(engine.dialect.loaded_dbapi.Error):
                getattr(cursor, "executescript", cursor.execute)(text)
                while several_statements and cursor.nextset():
                    pass
            cursor.execute("UPDATE t SET a = 0 WHERE a <> 0")
            return cursor.rowcount == 1

        assert writes("SELECT 1; UPDATE t SET a = 1")
        hidden = [text for text in texts if not may_write(text) and writes(text)]
    engine.dispose()
    return hidden


def test_no_write_counts_as_a_read(database_url):
    assert hidden_writes(database_url) == []


def test_control_that_reads_every_dialect_alike(database_url, monkeypatch):
    monkeypatch.setattr(statements, "_AMBIGUOUS", re.compile("(?!)"))
    assert hidden_writes(database_url)


@pytest.mark.parametrize("newline", ["\n", "\r\n", "\r"])
def test_banner_hides_no_write(newline):
    assert may_write("--\n-- Discount.\n--\nUPDATE t\nSET a = 1;".replace("\n", newline))


def test_standard_comments_and_strings_do_not_make_a_read_a_write():
    chance = random.Random(0)
    for _ in range(500):
        text = disguised(
            chance,
            "~WITH w AS (SELECT ?)~SELECT ?~FROM w;~",
            fragments=[";", " UPDATE ", " INTO ", "''", "\t"],
            comments=["--\n", "-- {}\r\n", "/*{}*/"],
            quotes=["'{}'", '1 AS "a{}"'],
        )
        assert not may_write(text), text


@pytest.mark.parametrize(
    ("line", "writes"),
    [
        ("SELECT '#';", False),
        ("SET a = '#';", False),
        ("--no;\n", False),
        ("; --no", True),
        ("/* ", True),
        ("SET SELECT ", False),
    ],
)
def test_script_of_megabytes_is_classified(line, writes):
    """A scanner that searches the rest of the text for each line would need hours."""
    script = line * 200_000
    assert may_write(script) is writes
    assert statements.boundary_of(script) is None
    assert statements.may_read(f"SET {script} FROM (VALUES (1)) AS v(n) ORDER BY n") is (
        "SELECT" in line
    )


@pytest.mark.parametrize("comment", ["--a; SELECT\n", "--a;\n", "/*#; SELECT */", "--a; --b;\n"])
def test_semicolon_in_a_comment_hides_no_write(comment):
    assert may_write(f"{comment}UPDATE t SET a = 1")
