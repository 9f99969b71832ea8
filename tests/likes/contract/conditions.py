"""Drops each condition of the writes to the application's tables, and expects a case to fail.

The conditions come from the statements that the cases send, so a new one needs no entry here.
"""

import functools
import inspect
import re
import traceback
from collections import defaultdict
from pathlib import Path
from typing import NamedTuple

import fencepost
from likes.contract.clauses import clauses, parse, widen

SOURCE = str(Path(fencepost.__file__).parent)

# Each pattern is searched in ``str(condition)``. Its value says why no result can depend on it.
REDUNDANT = {
    r"^\w+\.(value|name) IS NOT NULL in": "the column is NOT NULL, or is also compared with a kind",
    r"^[^&]*likes\.name[^&]* = [^&]* in": "text is compared both by its index and exactly",
    r"^likes\.value .* WHERE .*likes\.item.*likes\.user_id": (
        "the unique key allows one row per item and user, which the writer has locked and read"
    ),
    r"^delta\.by != ": "adding zero changes nothing",
    r"^contract_post\.id IN .* sent by Counts\._write": "its CASE adds zero to the other items",
    r"^contract_post\.like_count > ": "the assignment stops at zero too",
    r"^likes\.value = .* sent by .*remove_item": "the next statement deletes the item's other rows",
    r"^likes\.value = .* sent by .*_delete_likes": "a cascade deletes the other rows anyway",
    r"^likes\.content_type_id = .*user_id.* sent by .*_delete_likes": (
        "a cascade deletes the user's likes of photos anyway"
    ),
    r"^django_content_type\..* sent by Precompiled": (
        "the single statement then fails, and the flush falls back to others with the same subquery"
    ),
}
REDUNDANT_ON_POSTGRES = {
    r"^django_content_type\..* sent by RowWriter\._(add|remove_each)": (
        "the server rejects a subquery with several rows, and the single statement saves the change"
    ),
}
# This takes SQLite's write lock, and changes no row.
ASSIGNS_TO_ITSELF = re.compile(r'UPDATE ("\w+") SET ("\w+") = \1\.\2 WHERE ')

# These make a condition read the same for every table, driver and number of parameters.
SPELLINGS = {
    r'["`]|::\w+': "",
    r"%\(\w+\)s|%s": "?",
    r"CAST\(\? AS \w+\)": "?",
    r"\?(, \?)+": "?",
    r"contract_(?!post\b|user\b)\w+": "likes",
    r"\b(post|object)_id\b": "item",
    r"\.deleted IS NULL": ".value = ?",
    r"(FROM [a-z]+)\d+": r"\1",
    r"\s+": " ",
}
CONSTANTS = {"true", "false", "1 = 1", "true = 1"}


class Condition(NamedTuple):
    """What one run drops from a clause. ``sender`` tells equal statements of different code apart."""

    dropped: tuple
    write: str
    clause: tuple
    sender: str

    def __str__(self):
        dropped = " & ".join(self.dropped)
        clause = " AND ".join(self.clause)
        return f"{dropped} in {self.write} WHERE {clause}, sent by {self.sender}"


def untested(contracts, open_site, vendor=None):
    """Return the conditions that no case needs, apart from the redundant ones."""
    redundant = REDUNDANT | (REDUNDANT_ON_POSTGRES if vendor == "postgres" else {})
    runs = defaultdict(list)
    for contract in contracts:
        for table in contract.tables:
            for case in contract.cases_of(table):
                with open_site(table) as site:
                    for condition in _sent_by(contract, case, site):
                        runs[condition].append((contract, table, case))
    assert runs, "no statement was recognized as a write"

    def is_needed(condition):
        for contract, table, case in runs[condition]:
            with open_site(table) as site:
                if _fails_without(condition, contract, case, site):
                    return True
        return False

    return sorted(
        str(condition)
        for condition in runs
        if not any(re.search(pattern, str(condition)) for pattern in redundant)
        if not is_needed(condition)
    )


def _sent_by(contract, case, site):
    """Run a case, and return its conditions.

    They are rewritten without effect, which shows that later failures are not syntax errors.
    """
    sent = {}

    def record(sql):
        found = _conditions(sql, site.table)
        sent.update(found)
        return widen(sql, set().union(*found.values()), "1 = 0")

    site.intercept(record)
    contract.run(case, site)
    return [*sent]


def _fails_without(condition, contract, case, site):
    was_dropped = False

    def drop(sql):
        nonlocal was_dropped
        spans = _conditions(sql, site.table).get(condition, ())
        was_dropped |= bool(spans)
        return widen(sql, spans, "1 = 1")

    site.intercept(drop)
    try:
        contract.run(case, site)
    except Exception:  # The database may reject the wider statement, as for a foreign key.
        if not was_dropped:
            raise
        return True
    return False


def _conditions(sql, table):
    """Return the spans of each condition of a statement that fencepost is sending."""
    if "contract_" not in sql or sql.startswith("EXPLAIN") or ASSIGNS_TO_ITSELF.match(sql):
        return {}
    return _parsed(sql, table.name, *_sender())


@functools.cache
def _parsed(sql, table, sender, is_collecting):
    verbs = "SELECT .*FROM" if is_collecting else "DELETE FROM|UPDATE|INSERT INTO"
    pattern = rf"({verbs}) contract_({table}|post|user)\b"
    found = defaultdict(set)
    for write, spans in clauses(parse(sql), pattern) if sender else ():
        write = _spelled(re.sub("SELECT .*FROM", "SELECT FROM", write))
        texts = {span: _spelled(sql[slice(*span)]) for span in spans}
        clause = tuple(sorted({*texts.values()} - CONSTANTS))
        for dropped in _choices(clause):
            condition = Condition(dropped, write, clause, sender)
            found[condition] |= {span for span in spans if texts[span] in dropped}
    return found


def _choices(clause):
    """Return each condition alone, and those of each column together, which may imply each other."""
    by_column = defaultdict(list)
    for text in clause:
        column = re.search(r"\w+\.\w+", text)
        by_column[column[0] if column else text].append(text)
    return [*((text,) for text in clause), *map(tuple, by_column.values())]


def _spelled(text):
    for pattern, replacement in SPELLINGS.items():
        text = re.sub(pattern, replacement, text)
    return text


def _sender():
    """Return fencepost's last function on the stack, and whether Django is collecting.

    Django deletes by primary key what it has collected, so that query has the deletion's conditions.
    """
    sender = None
    is_collecting = False
    for frame, _ in reversed([*traceback.walk_stack(inspect.currentframe().f_back)]):
        code = frame.f_code
        if code.co_name == "_execute_with_wrappers":  # What follows only observes the statement.
            break
        if code.co_filename.startswith(SOURCE) and "<locals>" not in code.co_qualname:
            sender = code.co_qualname
            is_collecting = False
        is_collecting |= code.co_qualname == "Collector.collect"
    return sender, is_collecting
