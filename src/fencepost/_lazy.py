"""Import modules on first use, so that a program pays only for the features that it uses.

PyInstaller cannot follow an import by name. Also name the module in an import statement, for which
a ``lazy`` one is enough.
"""

import contextlib
import importlib
import importlib.util
import os
import sys
import threading
import time
from collections.abc import Callable, Iterator
from types import LazyImportType
from typing import Any, Final

_FORK_WAIT: Final = 5.0
_importing: Final[dict[object, int]] = {}
"""The thread of each import in progress. A lock would deadlock with Python's own import locks."""


@contextlib.contextmanager
def _delaying_forks() -> Iterator[None]:
    token = object()
    try:
        _importing[token] = threading.get_ident()
        yield
    finally:
        _importing.pop(token, None)


def load(module: str) -> Any:
    """Import a module. Another thread's fork waits, because its child could not finish the import."""
    with _delaying_forks():
        return importlib.import_module(module)


def submodule(package: str, name: str) -> Any:
    """Import and return a submodule of a package.

    Raises:
        AttributeError: The package has no such module.
    """
    may_be_module = name.isidentifier() and not name.startswith("__")
    if may_be_module and importlib.util.find_spec(f"{package}.{name}"):
        return load(f"{package}.{name}")
    raise AttributeError(f"module {package!r} has no attribute {name!r}")


def export(names: dict[str, Any]) -> None:
    """Make a fork wait for the ``lazy`` imports in a package's ``__all__``, as it does for ``load``.

    The package's submodules also become attributes that are imported on first use.
    """
    deferred = [name for name in names["__all__"] if type(names[name]) is LazyImportType]
    exports = {name: names.pop(name) for name in deferred}

    def get(name: str) -> object:
        if name not in exports:
            return submodule(names["__name__"], name)
        with _delaying_forks():
            return names.setdefault(name, exports[name].resolve())

    names["__getattr__"] = get
    names["__dir__"] = lambda: sorted({*names, *exports})


def imported_names(names: dict[str, Any]) -> Callable[[], list[str]]:
    """Return a module's ``__dir__`` that leaves out its unresolved ``lazy`` imports.

    freezegun reads every listed name of every module, which would import all features.
    """
    return lambda: [
        name for name, value in names.copy().items() if type(value) is not LazyImportType
    ]


def import_now(*modules: object) -> None:
    """Run imports whose side effects are needed at once, such as adding listeners.

    Python 3.15 can defer each import until its name is used. Passing the name is such a use.
    """


@contextlib.contextmanager
def from_extra(extra: str) -> Iterator[None]:
    """Name the extra in the traceback of an import that fails in the block."""
    try:
        yield
    except ImportError as error:
        error.add_note(f"Install fencepost's {extra} extra.")
        raise


def _importing_threads() -> set[int]:
    """Return the threads that are in ``load``, or are importing a module of fencepost in any way."""
    locks = sys.modules["importlib._bootstrap"]._module_locks.copy()  # noqa: SLF001
    held = (lock() for name, lock in locks.items() if name.startswith("fencepost."))
    return {*_importing.copy().values(), *(lock.owner for lock in held if lock)} - {None}


def wait_for_imports() -> None:
    """Wait before a fork, because the child could not finish another thread's import."""
    deadline = time.monotonic() + _FORK_WAIT
    while _importing_threads() - {threading.get_ident()} and time.monotonic() < deadline:
        time.sleep(0.005)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=wait_for_imports, after_in_child=_importing.clear)
