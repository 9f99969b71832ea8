"""Keep a positional argument with its parameter when a deploy changes a task's signature."""

from __future__ import annotations

from collections.abc import Iterable
from inspect import Parameter
from typing import Any, Final

from fencepost.jobs.encoding.record import Unreadable

_REST: Final = "*"


class Positions:
    """The names of a function's positional parameters, which a sender stores with each job.

    A function that takes only ``*args`` has no names to store or to compare.
    """

    def __init__(self, parameters: Iterable[Parameter]) -> None:
        self._names = [
            _REST if each.kind is each.VAR_POSITIONAL else each.name
            for each in parameters
            if each.kind <= each.VAR_POSITIONAL
        ]
        self._has_names = self._names != [_REST]
        self._all = " ".join(self._names) if self._has_names else ""
        self._stored = {count: " ".join(self._names[:count]) for count in range(len(self._names))}

    def names(self, count: int) -> str:
        """Return the stored names of a call with ``count`` positional arguments."""
        return self._stored.get(count, self._all)

    def have_moved(self, stored: str, count: int) -> bool:
        """Return whether the sender had other parameters in those positions."""
        return stored != self._stored.get(count, self._all) and stored != "" and self._has_names

    def by_name(
        self, stored: str, args: list[Any], kwargs: dict[str, Any]
    ) -> tuple[list[Any], dict[str, Any]]:
        """Return the call with keywords from the first moved argument on. The values keep their order.

        Raises:
            Unreadable: The moved arguments include those of ``*args``, which have no names.
        """
        names = stored.split()
        kept = next((n for n in range(len(names)) if names[n] not in self._names[n : n + 1]), 0)
        if _REST in names or len(names) != len(args):
            raise Unreadable(
                f"the job was sent to the parameters ({', '.join(names)}), which moved"
            )
        return args[:kept], dict(zip(names[kept:], args[kept:], strict=True)) | kwargs


UNNAMED: Final = Positions([Parameter("args", Parameter.VAR_POSITIONAL)])
