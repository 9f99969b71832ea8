"""Parameter types that several commands share."""

from __future__ import annotations

import functools
import importlib
import math
import os
import re
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final, TypeVar

import click
from click.core import ParameterSource

from fencepost._core.typed import local_path, service_url
from fencepost.server.installation import root_of

F = TypeVar("F", bound=Callable[..., Any])
PREFIX: Final = "FENCEPOST_"
VARIABLES: Final = {"DEFAULTS", "PEERS", "SERVER", "TARGET"}
"""The environment variables that fencepost reads, without their prefix. ``setting`` adds to them."""
_UNITS: Final = {"ms": 0.001, "s": 1, "m": 60, "h": 3600, "d": 86400}
_TERM: Final = re.compile(r"(\d+(?:\.\d+)?|\.\d+) ?(ms|s|m|h|d) ?")


class Duration(click.FloatRange):
    """Seconds, or a duration such as ``90s`` or ``1h30m``. It takes ``FloatRange``'s bounds."""

    name = "duration"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if isinstance(value, str) and value and not _TERM.sub("", value):
            value = sum(float(amount) * _UNITS[unit] for amount, unit in _TERM.findall(value))
        try:
            seconds = float(value)
        except ValueError:
            seconds = math.nan
        if math.isnan(seconds):
            self.fail(f"{value!r} is not a duration such as 30, 90s, 10m or 1h30m.", param, ctx)
        return super().convert(seconds, param, ctx)


DURATION: Final = Duration(min=0)


class LocalPath(click.Path):
    """A path in which ``~`` is expanded, as a shell does not do in ``--data=~/x`` or a variable."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        return super().convert(local_path(value), param, ctx)


class DataFolder(LocalPath):
    """A data folder. The ``server`` subfolder of a campus folder stands for the whole folder."""

    def __init__(self) -> None:
        super().__init__(file_okay=False, readable=False, path_type=Path)

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        return root_of(Path(os.fsdecode(super().convert(value, param, ctx))))


URL: Final[dict[str, Any]] = {"type": service_url, "metavar": "URL"}
"""The arguments of an option that takes the URL of a server or a database."""


def setting(flag: str, *names: str, **options: Any) -> Callable[[F], F]:
    """Return an option that a variable can also set, such as FENCEPOST_ROOT_PATH for --root-path."""
    variable = options.pop("envvar", PREFIX + flag[2:].upper().replace("-", "_"))
    VARIABLES.add(variable.removeprefix(PREFIX))
    return click.option(flag, *names, envvar=variable, show_envvar=True, **options)


data_option = setting(
    "--data",
    type=DataFolder(),
    default=Path(".data"),
    help="The data folder of `fencepost serve` or Client.embedded(). It supplies the server, the"
    " database and the namespace unless you name others.",
)


def is_default(name: str) -> bool:
    """Return whether neither the command line nor the environment has set this parameter."""
    return click.get_current_context().get_parameter_source(name) is ParameterSource.DEFAULT


def load_object(path: str) -> Any:
    """Import the object named by ``package.module:name``, also from the current directory.

    A part of the name that ends in ``()`` is called, as in ``blog:create_app().likes``.
    """
    module, _, name = path.strip().partition(":")
    if not module or not name or module.startswith("."):
        raise click.BadParameter(f"expected package.module:name, got {path!r}")
    if "" not in sys.path:
        sys.path.insert(0, "")
    try:
        target: Any = importlib.import_module(module)
    except ModuleNotFoundError as error:
        if error.name and not f"{module}.".startswith(f"{error.name}."):
            raise  # An import inside the application failed, and its traceback shows where.
        raise click.BadParameter(f"there is no module {module!r}") from error
    for attribute in name.split("."):
        try:
            target = getattr(target, attribute.removesuffix("()"))
        except AttributeError as error:
            raise click.BadParameter(f"module {module!r} has no attribute {name!r}") from error
        if attribute.endswith("()"):
            if not callable(target):
                raise click.BadParameter(f"{attribute[:-2]!r} in {path!r} is not a function")
            target = _call_once(target)
    return target


@functools.cache
def _call_once(factory: Callable[[], Any]) -> Any:
    """Call a factory once, so that all arguments of a command refer to the same application."""
    return factory()
