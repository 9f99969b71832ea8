"""Name an application's classes in a stored value, and find them again without importing anything."""

import enum
import functools
import hashlib
import inspect
import sys
import weakref
from typing import Any, Final

import msgspec

from fencepost._serialization import hints
from fencepost._serialization.call_keys import function_name
from fencepost._serialization.instances import SCALAR_BASES, is_pydantic_url

Name = tuple[str, str, bytes, bool]
"""A class's qualified name, its dotted name, a hash of its fields, and whether the type declares it."""

_stored: Final[weakref.WeakValueDictionary[tuple[str, bytes], type]] = weakref.WeakValueDictionary()
_layout: Final = functools.lru_cache(maxsize=1024)(hints.fields_fingerprint)


class Classes:
    """The classes that the values of one declared type may have.

    They are the declared classes and their subclasses, the classes that this process has stored, and
    the data classes of the modules that it has imported. Data cannot name any other class.

    Attributes:
        schema: A hash of the declared type.
        is_open: Whether some part of a value has no declared type.
    """

    def __init__(self, annotation: Any) -> None:
        types = list(hints.declared_types(annotation))
        self.schema = hashlib.sha256(repr([name for name, _ in types]).encode()).digest()[:8]
        self._declared = {cls for _, cls in types}
        self._by_name: dict[str, Any] = {}
        self._latest: dict[tuple[str, bytes], type] = {}
        self.is_open = Any in self._declared or any(map(_is_untyped_tuple, self._declared))

    def name(self, cls: Any) -> Name:
        """Return the stored name of a class. From now on, that name finds this class."""
        qualname = cls.__qualname__
        name = qualname, function_name(cls), _layout(cls), self.declared(qualname) is cls
        _stored.setdefault(name[1:3], cls)
        self._latest[name[1:3]] = cls
        return name

    def find(self, name: Name) -> Any:
        """Return the class with a stored name, or raise LookupError."""
        qualname, dotted, layout, is_declared = name
        if (cls := self._latest.get((dotted, layout))) is not None:
            return cls
        cls = self.declared(qualname) if is_declared else None
        if cls is None or _layout(cls) != layout:
            cls = _imported(qualname, dotted)
        if cls is None or _layout(cls) != layout:
            cls = _stored[dotted, layout]
        return cls

    def declared(self, qualname: str) -> Any:
        """Return the one declared class or subclass with this name, or None.

        The module is not part of the name, because a script's module has a different name in a
        process that imports it.
        """
        if qualname not in self._by_name:
            candidates = self._declared - {Any} | {str}
            while candidates:
                if matches := [cls for cls in candidates if cls.__qualname__ == qualname]:
                    if len(matches) == 1 and self._may_build(matches[0]):
                        self._by_name[qualname] = matches[0]
                    break
                candidates = {sub for cls in candidates for sub in type.__subclasses__(cls)}
        return self._by_name.get(qualname)

    def _may_build(self, cls: type) -> bool:
        """Return false for a string with a finalizer, such as a temporary path, unless it is declared."""
        return cls in self._declared or not (issubclass(cls, str) and hasattr(cls, "__del__"))


def _is_untyped_tuple(cls: Any) -> bool:
    return issubclass(cls, tuple) and hasattr(cls, "_fields") and not hints.field_types(cls)


def _imported(qualname: str, dotted: str) -> Any:
    """Return a data class of a module that is already imported, or else None."""
    for module in (dotted.removesuffix(f".{qualname}"), "__main__"):
        found: Any = sys.modules.get(module)
        for part in qualname.split("."):
            found = inspect.getattr_static(found, part, None)  # A module or a proxy may be lazy.
        is_class = issubclass(type(found), type)
        if is_class and _only_holds_data(found) and function_name(found) == dotted:
            return found
    return None


def _only_holds_data(cls: Any) -> bool:
    """Return whether a class holds only data, and runs no code when it is built or freed."""
    has_post_init = issubclass(cls, msgspec.Struct) and hasattr(cls, "__post_init__")
    if has_post_init or hasattr(cls, "__del__"):
        return False
    is_builtin = issubclass(cls, (enum.Enum, tuple, list, set, dict, *SCALAR_BASES))
    return is_builtin or is_pydantic_url(cls) or hints.field_names(cls) is not None
