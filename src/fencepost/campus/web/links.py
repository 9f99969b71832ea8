"""Turns the web addresses in a user's text into links.

Jinja's ``urlize`` does not fit, because it also links email addresses and bare domain names.
"""

from __future__ import annotations

import re
import unicodedata
from typing import Final

from markupsafe import Markup

# Spaces, quotes, emoji, and invisible or East Asian punctuation end an address.
_CHARACTER: Final = (
    r'[^\s<>"`()\[\]«»\u200b-\u200f\u2014-\u2026\u3001-\u3003\u3008-\u3011\uff01-\uff1f'
    r"\u2600-\u27bf\u2b00-\u2bff\U0001f000-\U0001faff]"
)
_SCHEME: Final = r"(?ai:\bhttps?)://(?=[\w\[])"
_PART: Final = rf"(?:{_CHARACTER}|\({_CHARACTER}*\)|\[{_CHARACTER}*\])"  # Brackets come in pairs.
# Chinese and Japanese have no spaces, but their words also occur in paths, as in /wiki/C语言. Such
# a word therefore ends an address only after its host, or if one also precedes the address.
_CJK: Final = r"[\u3005\u3040-\u30ff\u3400-\u4dbf\u4e00-\u9fff\uff66-\uff9f]"
# The word is part of the address if a domain, an extension, a parameter or a path follows it.
_GOES_ON: Final = rf"[\w/()%+.-]*(?:\.[A-Za-z]|&\w+=|/@)|{_CJK}+(?:\.{_CJK}+)?/[0-9A-Za-z]"
_BEFORE_CJK: Final = rf"(?=[,;!]?{_CJK})(?!{_GOES_ON})"
_HOST_ONLY: Final = rf"{_SCHEME}(?ai:[\w.-]+\.(?:[a-z]{{2,}}|\d+)(?::\d+)?){_BEFORE_CJK}"
_BETWEEN_WORDS: Final = rf"(?<={_CJK}){_SCHEME}(?:(?!{_CJK}){_PART})+(?<=[0-9A-Za-z)]){_BEFORE_CJK}"
_WHOLE: Final = rf"{_SCHEME}{_PART}+"
_ADDRESS: Final = re.compile(f"({_HOST_ONLY}|{_BETWEEN_WORDS}|{_WHOLE})")
_EMOJI_SELECTOR: Final = "\ufe0f"  # Unicode counts it as a mark.
_LINK: Final = Markup('<a href="{0}" rel="nofollow noopener">{0}</a>')


def linkify(text: str) -> Markup:
    """Escape the text, and make a link of each ``http`` or ``https`` address in it."""
    parts = _ADDRESS.split(text)
    parts[1::2] = map(_link, parts[1::2])
    return Markup().join(parts)


def _link(text: str) -> Markup:
    """Link an address without its final punctuation, which belongs to the sentence."""
    address = text.rstrip("".join(filter(_is_punctuation, text)))
    return _LINK.format(address) + text.removeprefix(address)


def _is_punctuation(char: str) -> bool:
    """Outside ASCII, everything but a letter, its marks and a digit counts as punctuation."""
    if char.isascii():
        return char in ".,;:!?'*"
    return char == _EMOJI_SELECTOR or unicodedata.category(char)[0] not in "LMN"
