"""Finds the conditions in the text of a statement that writes to the application's tables."""

import re
from typing import NamedTuple

TOKEN = re.compile(r"%\(\w+\)s|'[^']*'|[\w.\"`]+|\S")
CLAUSE_ENDS = {
    "WHERE",
    "ON",
    "JOIN",
    "INNER",
    "LEFT",
    "GROUP",
    "ORDER",
    "LIMIT",
    "FOR",
    "RETURNING",
}


class Node(NamedTuple):
    """A token, or the tokens in parentheses or in a CASE."""

    word: str
    start: int
    end: int
    children: tuple = ()


def parse(sql):
    levels = [[]]
    for token in TOKEN.finditer(sql):
        node = Node(token[0], *token.span())
        if node.word in ("(", "CASE"):
            levels.append([node])
        elif node.word in (")", "END"):
            opening, *children = levels.pop()
            levels[-1].append(Node(opening.word, opening.start, node.end, tuple(children)))
        else:
            levels[-1].append(node)
    return levels[0]


def clauses(nodes, pattern, write=None):
    """Yield the write and the spans of the conditions for each WHERE and ON, also in subqueries.

    A write is a statement or a common table expression whose words match ``pattern``.
    """
    words = [node.word for node in nodes]
    if match := re.search(pattern, re.sub('["`]', "", " ".join(words))):
        write = match[0]
    for index, node in enumerate(nodes):
        yield from clauses(node.children, pattern, write)
        if (
            write
            and node.word in ("WHERE", "ON")
            and words[index + 1] not in ("CONFLICT", "DUPLICATE")
        ):
            yield write, [*_conditions(_split(nodes[index + 1 :], CLAUSE_ENDS)[0])]


def _conditions(nodes):
    for part in _split(nodes, {"AND", "OR"}):
        if len(part) == 1 and part[0].word == "(":
            yield from _conditions(part[0].children)
        else:
            yield part[0].start, part[-1].end


def _split(nodes, separators):
    parts = [[]]
    for node in nodes:
        if node.word in separators:
            parts.append([])
        else:
            parts[-1].append(node)
    return parts


def widen(sql, spans, alternative):
    """Turn each condition into ``(condition OR alternative)``, which keeps its parameters."""
    insertions = [(start, "(") for start, _ in spans]
    insertions += [(end, f" OR {alternative})") for _, end in spans]
    for position, text in sorted(insertions, reverse=True):
        sql = sql[:position] + text + sql[position:]
    return sql
