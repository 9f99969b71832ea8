"""Compares text as people type it: in any case or width, without accents or exact punctuation.

The comparison runs in Python, because the databases have no such collation in common.
"""

import re
import unicodedata
from typing import Final

# Marks that a writer may leave out. Those of Japanese and of Indic scripts make other letters.
_OPTIONAL: Final = re.compile(
    "[\u0300-\u036f"  # Accents of Latin, Greek and Cyrillic letters.
    "\u05b0-\u05bc\u064b-\u0652"  # Hebrew and Arabic vowels.
    "\u00ad\u200b-\u200f\ufe0e\ufe0f]"  # Invisible characters.
)
_VARIANTS: Final = {
    "'": "`\u2018\u2019\u201a\u201b\u2032\u2039\u203a\u02bb\u02bc",
    '"': "\u201c\u201d\u201e\u201f«»",
    "-": "\u2010\u2012\u2013\u2014\u2212",
    # Unicode does not decompose these letters.
    "ae": "æ",
    "d": "đð",
    "h": "ħ",
    "i": "\u0131",
    "l": "ł",
    "o": "ø",
    "oe": "œ",
}
_PLAIN: Final = {variant: plain for plain, variants in _VARIANTS.items() for variant in variants}
_VARIANT: Final = re.compile(f"[{''.join(_PLAIN)}]")
_SEPARATOR: Final = re.compile(r'[\s",;!?()\[\]{}¡¿、。「」『』\u060c\u061f]|\.{2,}')
# These count inside a word, as in "18:30" and "R&B". A leading dot counts too, as in ".NET".
_ENDINGS: Final = ".:&/-"


def fold(text: str) -> str:
    """Return the text in lower case and normal width, without accents and with plain quotes."""
    if text.isascii():
        return text.lower().replace("`", "'")
    text = text.replace("\u00b4", "'")  # A lone acute accent would decompose into a space.
    text = unicodedata.normalize("NFKD", text).casefold()
    text = _VARIANT.sub(lambda match: _PLAIN[match[0]], text)
    return unicodedata.normalize("NFC", _OPTIONAL.sub("", text))


class Search:
    """The words of a search, without the punctuation between them.

    Apostrophes and hyphens are optional. Symbols are not, so "C++" does not find "C#".
    """

    def __init__(self, typed: str) -> None:
        typed = fold(typed)
        parts = _SEPARATOR.split(typed.replace("'", ""))
        words = filter(None, (part.rstrip(_ENDINGS) for part in parts))
        self._spellings = [(word.replace("-", ""), word.replace("-", " ")) for word in words]
        self._as_typed = typed.split()

    def matches(self, text: str) -> bool:
        """Return whether the text contains every word. Punctuation alone must match as typed."""
        text = fold(text)
        if not self._spellings:
            return all(mark in text for mark in self._as_typed)
        text = text.replace("'", "").replace("-", "")
        return all(joined in text or spaced in text for joined, spaced in self._spellings)
