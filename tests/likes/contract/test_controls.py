"""The contract fails for each planted bug.

A bug changes the statements on their way to SQLite, so it does not depend on the code that sent them.
"""

import re
from collections.abc import Callable
from typing import NamedTuple

import pytest
import sqlalchemy as sa

from fencepost.likes.following.followers import is_own
from likes.contract import cases, reaction_cases
from likes.contract.checker import Violation
from likes.contract.sqlalchemy_site import SqlAlchemySite
from likes.contract.tables import BALLOT, EMOJI, GENERIC, PLAIN, SOFT, VOTE, ReactionTable, Table


class Bug(NamedTuple):
    """Changes the statements that match a pattern. The case must then report the symptom."""

    statements: str
    change: Callable
    table: Table
    case: Callable
    symptom: str


def replace(pattern, replacement):
    return lambda statement, parameters: (re.sub(pattern, replacement, statement), parameters)


def ignore(column):
    """Make each condition on a column true."""
    return replace(rf"\w+\.{column} (= [?\d]+|IS NULL)", r"(\g<0> OR 1)")


def leave_one_too_many(statement, parameters):
    if is_own.get():
        statement = statement.replace("like_count=(", "like_count=(1 + ")
    return statement, parameters


BUGS = {
    "deleting a post deletes a photo's likes": Bug(
        "^DELETE", ignore("content_type_id"), GENERIC, cases.deletions_through_the_orm, "photos"
    ),
    "deleting likers leaves the count too high": Bug(
        "UPDATE contract_post", leave_one_too_many, PLAIN, cases.deletions_through_the_orm, "counts"
    ),
    "count_liked_by counts downvotes": Bug(
        r"count\(DISTINCT \w+\.post_id", ignore("value"), VOTE, cases.reads, "count_liked_by"
    ),
    "an unlike deletes a photo's like": Bug(
        "^DELETE", ignore("content_type_id"), GENERIC, cases.clicks_on_cached_items, "photos"
    ),
    "lists show deleted likes": Bug(
        "ORDER BY.*liked_at", ignore("deleted"), SOFT, cases.reads, "likers"
    ),
    "an audit counts downvotes": Bug(
        "GROUP BY", ignore("value"), VOTE, cases.writes_by_other_code, "audit"
    ),
    "a list of upvotes shows downvotes": Bug(
        "ORDER BY.*liked_at", ignore("value"), BALLOT, reaction_cases.lists, "reactors"
    ),
    "a score stops at zero": Bug(
        "UPDATE contract_post",
        replace(r"score=(numbers\.\w+)", r"score=max(0, \1)"),
        BALLOT,
        reaction_cases.committed_and_failed_clicks,
        "counts",
    ),
    "removing an emoji removes the user's others": Bug(
        "^DELETE FROM contract_emoji",
        replace(r"(?s)(user_id = \? AND )(.*)", r"\1(\2 OR 1)"),
        EMOJI,
        reaction_cases.committed_and_failed_clicks,
        "lost rows",
    ),
}


@pytest.mark.parametrize("bug", BUGS.values(), ids=BUGS)
def test_contract_finds(bug, databases, server_url, namespace):
    planted = []

    def plant(_connection, _cursor, statement, parameters, *_):
        if not re.search(bug.statements, statement, re.DOTALL):
            return statement, parameters
        changed = bug.change(statement, parameters)
        planted.append(changed != (statement, parameters))
        return changed

    def run(site):
        contract = reaction_cases.REACTIONS if isinstance(bug.table, ReactionTable) else cases.LIKES
        contract.run(bug.case, site)
        assert any(planted), "the statements have changed; adapt the bug's patterns to them"

    database = databases("sqlite", bug.table)
    with SqlAlchemySite(bug.table, database, "sync", server_url, namespace) as site:
        sa.event.listen(site.engine, "before_cursor_execute", plant, retval=True)
        with pytest.raises(Violation, match=bug.symptom):
            run(site)
