"""Turns the web addresses in a user's text into links.

Jinja's ``urlize`` does not fit, because it also links email addresses and bare domain names.
"""

from __future__ import annotations

import re
from typing import Final

from markupsafe import Markup

# Spaces, quotes, emoji, and invisible or East Asian punctuation end an address.
_CHARACTER: Final = (
    r'[^\s<>"`()\[\]«»\u200b-\u200f\u2014-\u2026\u3001-\u3003\u3008-\u3011\uff01-\uff1f'
    r"\u2600-\u27bf\u2b00-\u2bff\U0001f000-\U0001faff]"
)
_ADDRESS: Final = re.compile(
    r"((?ai:\bhttps?)://(?=[\w\[])"
    rf"(?:{_CHARACTER}|\({_CHARACTER}*\)|\[{_CHARACTER}*\])+"  # Brackets count only in pairs.
    r"(?<![.,;:!?'*]))"  # Final punctuation belongs to the sentence.
)
_LINK: Final = Markup('<a href="{0}" rel="nofollow noopener">{0}</a>')


def linkify(text: str) -> Markup:
    """Escape the text, and make a link of each ``http`` or ``https`` address in it."""
    parts = _ADDRESS.split(text)
    parts[1::2] = map(_LINK.format, parts[1::2])
    return Markup().join(parts)
