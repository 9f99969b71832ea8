"""Remove from a server's reply what it may have quoted from a mail."""

import json
import re
from collections.abc import Iterable, Iterator
from typing import Any, Final

from fencepost._core.text import printable

_OMITTED: Final = "..."
_MAX_READ: Final = 4000
_MAX_SHOWN: Final = 400
_QUOTE_LENGTH: Final = 3
"""The number of consecutive words of the mail that make a quotation."""
_MAX_PLAIN_WORD: Final = 9
_TOKEN: Final = re.compile(r'[^\s"]+')
_UNSPACED: Final = "\u0e00-\u0eff\u3040-\u30ff\u3400-\u9fff"
"""Thai, Lao, Japanese and Chinese have no spaces, so each of their characters counts as a word."""
_WORD: Final = re.compile(rf"[{_UNSPACED}]|[^\W_{_UNSPACED}]+")
_JSON_ESCAPE: Final = re.compile(r'(?:\\(?:u[0-9a-fA-F]{4}|[nrt"/]))+')
_NESTED_ESCAPE: Final = re.compile(r"\\{2,}")  # A reply can quote JSON inside a JSON string.
_LINK: Final = re.compile(r"/|\bwww\.|\?.*=|=\?|%[0-9A-F]{2}", re.IGNORECASE)
"""It also matches an encoded header, such as ``=?utf-8?q?Hello?=``."""
_CODE: Final = re.compile(r"\d{4}|\d[^\W\d]|[^\W\d]\d|\w{32}")
_PUBLIC: Final = re.compile(r"(?<![\w.+-])(?:[\w.+-]++@[\w.-]+|[245]\.\d{1,3}\.\d{1,3}\b)")
"""An email address, or an enhanced status code of SMTP."""


def redact(reply: object, message: Any) -> str:
    """Return a reply as one line, without the subject, quotations, links and possible codes."""
    text = reply.decode(errors="replace") if isinstance(reply, bytes) else str(reply)
    # A cut inside a word could leave half of a code, which would not be recognized.
    text = text if len(text) <= _MAX_READ else re.sub(r"\w+\Z", "", text[:_MAX_READ])
    text = _NESTED_ESCAPE.sub(r"\\", text)
    text = _JSON_ESCAPE.sub(lambda escape: json.loads(f'"{escape[0]}"'), text)
    if subject := r"\s+".join(map(re.escape, str(message.subject).split())):
        text = re.sub(rf"(?<![a-z0-9]){subject}(?![a-z0-9])", _OMITTED, text, flags=re.IGNORECASE)
    content = _WORD.findall(" ".join(map(str, _parts(message))))
    quoted = _quoted_positions(text, content)
    unusual = {word.casefold() for word in content if not _is_plain(word)}

    def replace(token: re.Match[str]) -> str:
        rest = _PUBLIC.sub("", token[0])
        is_private = (
            _LINK.search(token[0])
            or _CODE.search(rest)
            or not unusual.isdisjoint(_WORD.findall(rest.casefold()))
            or not quoted.isdisjoint(range(*token.span()))
        )
        return _OMITTED if is_private else token[0]

    return printable(" ".join(_TOKEN.sub(replace, text).split()))[:_MAX_SHOWN]


def _parts(message: Any) -> Iterator[object]:
    yield from (message.subject, message.body)
    yield from (content for content, _ in getattr(message, "alternatives", ()))
    for attachment in message.attachments:
        if isinstance(attachment, tuple):  # Otherwise it is a MIME part.
            yield from (part for part in attachment[:2] if isinstance(part, str))
    # With Anymail, a provider puts these values into a template of its own.
    yield from (getattr(message, name, "") for name in ("merge_data", "merge_global_data"))


def _is_plain(word: str) -> bool:
    """Return whether a word of the mail could equally be a word of the server's explanation."""
    if len(word) < 3:
        return True
    return len(word) <= _MAX_PLAIN_WORD and word.isalpha() and word[1:] == word[1:].lower()


def _quoted_positions(text: str, content: Iterable[str]) -> set[int]:
    """Return the start of each word that belongs to a quotation from the content."""
    known = set(_windows([word.casefold() for word in content]))
    positions: set[int] = set()
    for window in _windows([*_WORD.finditer(_PUBLIC.sub(lambda match: " " * len(match[0]), text))]):
        if tuple(word[0].casefold() for word in window) in known:
            positions.update(word.start() for word in window)
    return positions


def _windows[T](items: list[T]) -> Iterator[tuple[T, ...]]:
    return zip(*(items[start:] for start in range(_QUOTE_LENGTH)), strict=False)
