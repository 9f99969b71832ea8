"""Keys and types for the functions that ``@cached`` wraps.

``keys`` chooses the key of a call from its ``parameters``, and ``templates`` fills in key
templates. ``identity`` distinguishes callables of one name, and ``forms`` covers arguments that
print alike. ``codecs`` finds the codec for a key. ``main_module`` recognizes pages and notebooks.
"""

from typing import TYPE_CHECKING

from fencepost import _lazy

if not TYPE_CHECKING:

    def __getattr__(name: str) -> object:
        return _lazy.attribute(__name__, name)
