"""Import every module of fencepost, and print each annotation or lazy import that cannot be resolved."""

import functools
import importlib
import inspect
import pkgutil
import sys
import typing

import django
from django.conf import settings

import fencepost

settings.configure(
    INSTALLED_APPS=[
        *(f"django.contrib.{name}" for name in ("admin", "auth", "contenttypes")),
        *(f"fencepost.integrations.django{app}" for app in ("", ".dashboard", ".schedules")),
    ],
    TASKS={"default": {"BACKEND": "fencepost.integrations.django.tasks.FencepostBackend"}},
    FENCEPOST={"LOCATION": sys.argv[1]},
)
django.setup()


def parts(value):
    """Yield a function, or a class with its methods and properties."""
    if inspect.isclass(value):
        if not any(base.__module__.startswith("sqlalchemy") for base in value.__mro__):
            yield value  # The annotations of SQLAlchemy's own classes cannot be resolved.
        for member in vars(value).values():
            if not inspect.isclass(member):
                yield from parts(member)
    elif isinstance(value, property):
        yield from parts(value.fget)
    elif isinstance(value, functools.cached_property):
        yield value.func
    elif isinstance(value, classmethod | staticmethod):
        yield value.__func__
    elif inspect.isfunction(value):
        yield value


checked = 0
for found in pkgutil.walk_packages(fencepost.__path__, "fencepost."):
    if found.name.endswith((".__main__", ".peers.worker")):
        continue
    module = importlib.import_module(found.name)
    for name in [*vars(module)]:
        value = getattr(module, name)
        for part in parts(value) if getattr(value, "__module__", "") == found.name else ():
            checked += 1
            try:
                typing.get_type_hints(part)
            except Exception as error:
                print(f"{found.name}.{part.__qualname__}: {error!r}")
print("many" if checked > 5000 else checked)
