"""Recognize the functions of Streamlit pages and of notebooks.

Both belong to a module that is named ``__main__``, as a script's functions do. A script's name
identifies its functions, but all pages of an application share that name, and a notebook has none.
"""

from __future__ import annotations

import inspect
import os
import pathlib
import re
import sys
from typing import Any, Final

from fencepost._core.layers import innermost
from fencepost._core.serialization.call_keys import function_name

_KEY_SYNTAX: Final = re.compile(r"[(#%]")


def name_with_page(function: Any) -> str:
    """Return a callable's name. That of a page's function is like ``app.pages.sales.load``."""
    name = function_name(function)
    scope = getattr(inspect.unwrap(innermost(function)), "__globals__", {})
    script = getattr(sys.modules.get("__main__"), "__file__", None) or ""
    if not _is_page(scope) or os.path.realpath(scope["__file__"]) == os.path.realpath(script):
        return name
    page = pathlib.Path(scope["__file__"]).resolve().with_suffix("")
    # The path is relative, because each deploy may put the application in another folder.
    folders = pathlib.Path(script).resolve().parents
    shared = next(filter(page.is_relative_to, folders), page.anchor)
    path = ".".join(page.relative_to(shared).parts)
    escaped = _KEY_SYNTAX.sub(lambda match: f"%{ord(match[0]):X}", path)
    application, _, rest = name.partition(".")
    return f"{application}.{escaped}.{rest}"


def is_interactive(function: Any) -> bool:
    """Return whether a plain function was defined in a notebook, a console or ``python -c``."""
    scope = getattr(function, "__globals__", {})
    if scope.get("__name__") != "__main__" or "__file__" in scope:
        return False
    main = sys.modules.get("__main__")
    # A script loses its __file__ when its last line has run, although its threads may go on.
    has_source = hasattr(getattr(main, "__loader__", None), "get_data")
    return not has_source and not hasattr(main, "__file__")


def _is_page(scope: dict[str, Any]) -> bool:
    """Return whether these are the globals of a bare module that was given only a file.

    Python sets ``__cached__`` in a script, and so do runpy and the profilers.
    """
    is_bare = "__spec__" in scope and scope["__spec__"] is None and "__cached__" not in scope
    return is_bare and scope.get("__name__") == "__main__" and bool(scope.get("__file__"))
