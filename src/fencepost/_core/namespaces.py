"""The namespace of a program that takes its settings from the environment and names none."""

import os
from typing import Final

from fencepost.errors import Refused

DEFAULT: Final = "fp"
VARIABLE: Final = "FENCEPOST_NAMESPACE"


def default_namespace(reader: str, *, keep: str, follow: str) -> str:
    """Return the default namespace, unless ``FENCEPOST_NAMESPACE`` names another one.

    Ignoring the variable would let staging run production's jobs. Obeying it would strand the data
    of a site that has been running in the default namespace. Only the program can decide.

    Args:
        reader: The name of the caller in the error, such as ``from_env()``.
        keep: The advice that selects the default namespace.
        follow: The advice that selects the variable's namespace.

    Raises:
        Refused: The variable names another namespace.
    """
    named = os.environ.get(VARIABLE) or DEFAULT
    if named != DEFAULT:
        raise Refused(
            f"{VARIABLE} is {named!r}, but {reader} would use the namespace {DEFAULT!r}; if the jobs, "
            f"likes and locks in {DEFAULT!r} belong to this site, {keep} to keep them. Otherwise "
            f"{follow} in every process, which follows the variable and leaves them behind"
        )
    return DEFAULT
