"""Sets a context variable in each call of a function. A block can use ``with variable.set(value)``."""

import contextlib
from collections.abc import Iterator
from contextvars import ContextVar


@contextlib.contextmanager
def setting[T](variable: ContextVar[T], value: T) -> Iterator[None]:
    """Give ``variable`` a value in a block, or in each call of a decorated function."""
    with variable.set(value):
        yield
