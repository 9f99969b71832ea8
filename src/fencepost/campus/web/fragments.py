"""Renders the parts of a page that visitors have in common, once per process.

A fragment depends only on its arguments, which are also its key in the cache. Nothing therefore
needs invalidating. Its template cannot reach the session, the clock or the time zone, because the
environment for fragments has none of them. The only value that is filled in later is the CSRF token.
"""

import hashlib
import re
import unicodedata
from collections.abc import Hashable
from functools import lru_cache
from pathlib import Path
from typing import Final

import jinja2
import msgspec
from markupsafe import Markup, escape

lazy from fencepost.campus.domain.activities import Activity
lazy from fencepost.likes import LikeStatus

MAX_FRAGMENTS: Final = 1024  # A card has about 3 KB.
_CSRF_PLACEHOLDER: Final = Markup("<csrf>")  # Users' text is escaped, so it never contains "<".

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


def seen(activity_id: int, status: LikeStatus | None) -> str:
    """Encode the state of a like button, which the page sends back when it polls."""
    if status is None:
        return f"{activity_id}.x"
    return f"{activity_id}.{int(status.liked)}.{status.count}"


def version(*shown: object) -> str:
    """Return a short text that changes with these values. A page sends it back when it polls."""
    return hashlib.sha256(msgspec.json.encode(shown)).hexdigest()[:8]


def activity_version(activity: Activity, *facts: object) -> str:
    """Return the version of an activity and of what is shown with it. It omits the organiser's id."""
    texts = (activity.title, activity.place, activity.description)
    times = (activity.starts_at, activity.ends_at)
    return version(activity.id, texts, times, activity.capacity, bool(activity.organiser), facts)


#
# Jinja's ``urlize`` does not fit, because it also links email addresses and bare domain names.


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


def new_environment() -> jinja2.Environment:
    """Return an autoescaping environment whose filters depend only on their arguments."""
    environment = jinja2.Environment(
        loader=jinja2.FileSystemLoader(Path(__file__).parents[1] / "templates"),
        autoescape=True,
        auto_reload=False,  # Otherwise every include checks its file.
        undefined=jinja2.StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
    )
    environment.filters["seen"] = lambda card: seen(card.activity.id, card.status)
    environment.filters["version"] = activity_version
    environment.filters["linkify"] = linkify
    return environment


_templates: Final = new_environment()


def shared(name: str, csrf: str = "", /, **arguments: Hashable) -> Markup:
    """Return the template ``name`` for these arguments, with one visitor's CSRF token."""
    return Markup(str(escape(csrf)).join(_parts(name, **arguments)))  # noqa: S704


@lru_cache(maxsize=MAX_FRAGMENTS)
def _parts(name: str, /, **arguments: Hashable) -> tuple[str, ...]:
    """Render a fragment, and split it wherever the CSRF token belongs."""
    html = _templates.get_template(name).render(arguments, csrf=_CSRF_PLACEHOLDER)
    return tuple(html.split(_CSRF_PLACEHOLDER))
