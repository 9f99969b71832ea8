"""Which titles a search finds. ``test_descriptions.py`` searches through the board."""

import pytest

from fencepost.campus.domain.search import Search

TYPED_FOR = {
    "Chess club evening": ['"chess club"', "«chess club»", "'chess'", "chess - club", "(chess)?"],
    "Salsa for beginners": ["salsa, beginners", "salsa,beginners", "beginner's salsa.", "salsa…"],
    "Women\u2019s football": ["womens football", "women's", "football: women", "women & football"],
    "C++ workshop": ["C++", '"c++",'],
    "C# and .NET": ["c#", ".net"],
    "Netball at 18:30": ["18:30", "netball!"],
    "Hip-hop in room 1830": ["hiphop", "hip hop", "hip-hop"],
    "Table tennis?": ["table-tennis", "?"],
    "将棋の入門": ["「将棋」、入門。"],
}


def found(typed):
    return [title for title in TYPED_FOR if Search(typed).matches(title)]


@pytest.mark.parametrize("title", TYPED_FOR)
def test_search_finds_only_its_title(title):
    for typed in TYPED_FOR[title]:
        assert found(typed) == [title], typed


@pytest.mark.parametrize("typed", ["chess, salsa", '""', "...", "--", "%", "c+++", "k-hop"])
def test_punctuation_is_no_wildcard(typed):
    assert found(typed) == []
