"""Store the Django instances and querysets of one value as a signed pickle.

The stored form is an HMAC-SHA256 and two pickles. The first describes the fields of each model, so
that the value is a miss for a process with other fields. The second has the parts of the value, and a
list of all their instances, including the related ones.

Django is imported only after the application has imported its models.
"""

import functools
import hashlib
import hmac
import io
import pickle
import sys
from collections.abc import Container
from itertools import pairwise
from typing import Any, Final, Self

from fencepost._libraries.django import loaded, undocumented
from fencepost._serialization import hints
from fencepost._serialization.columns import Inexact
from fencepost._serialization.rows import django_copies

_PROTOCOL: Final = 5
_SIGNATURE_BYTES: Final = 32


def _base(name: str) -> Any:
    """Return ``Model`` or ``QuerySet``. Without Django, return what has no subclass."""
    return getattr(sys.modules.get("django.db.models"), name, ())


def is_pickled(cls: type) -> bool:
    """Return whether a class is a model, or that of a queryset."""
    return issubclass(cls, (_base("Model"), _base("QuerySet")))


def has_models() -> bool:
    """Return whether a value could contain an instance at all."""
    return bool(_base("Model"))


def model_of(part: Any) -> type:
    """Return the model of an instance or of a queryset."""
    return part.model if isinstance(part, _base("QuerySet")) else type(part)


def unevaluated_querysets(result: Any) -> list[Any]:
    """Return the querysets that have not run: a result itself, or items of its dict, list or tuple."""
    if not (queryset := _base("QuerySet")):
        return []
    kind = type(result)  # isinstance() would evaluate a lazy object.
    parts = result if issubclass(kind, list | tuple) else [result]
    if issubclass(kind, dict):
        parts = dict.values(result)
    if not (kinds := {each for each in {*map(type, parts)} if issubclass(each, queryset)}):
        return []
    return [part for part in parts if type(part) in kinds and not undocumented.has_run(part)]


def allowed_models(annotation: Any) -> tuple[type, ...]:
    """Return the classes whose subclasses a value of some type may contain with all their columns.

    A class with fields may be meant to hide columns, so a type that has one must name its models.
    If it does, an untyped part may hold other models too. So may a ``QuerySet``, whose model an
    annotation does not keep.
    """
    declared = [*hints.declared_types(annotation)]
    classes = {cls for _, cls in declared}
    if not any(map(_has_fields, classes)):
        return (object,)
    models = tuple(filter(is_pickled, classes))
    has_queryset = any(issubclass(cls, _base("QuerySet")) for cls in models)
    has_untyped_part = any(
        cls is Any and field != "__pydantic_extra__" for (field, _), (_, cls) in pairwise(declared)
    )
    return (object,) if has_queryset or (models and has_untyped_part) else models


def _has_fields(cls: type) -> bool:
    return bool(hints.field_types(cls) or hints.field_names(cls) or getattr(cls, "_fields", ()))


class _Pickler(pickle.Pickler):
    """Notes the models and the instances that it meets, and runs no queryset.

    Args:
        hidden: The ``id()`` of each instance of which only the primary key is stored.
    """

    def __init__(self, hidden: Container[int] = ()) -> None:
        self.buffer = io.BytesIO()
        super().__init__(self.buffer, _PROTOCOL)
        self._model, self._queryset = _base("Model"), _base("QuerySet")
        self._hidden = hidden
        self.models: set[Any] = set()
        self.instances: list[Any] = []
        self.has_querysets = False

    def add(self, parts: list[Any]) -> Self:
        self.dump((parts, self.instances))  # The list is complete when its turn comes.
        return self

    def reducer_override(self, value: Any) -> Any:
        if issubclass(kind := type(value), self._model):
            self.models.add(kind)
            if id(value) in self._hidden:
                return _only_key(value).__reduce__()
            self.instances.append(value)
        elif issubclass(kind, self._queryset):
            if not undocumented.has_run(value):
                raise Inexact(
                    f"it has a queryset of {value.model.__name__} that has not run; if you need its "
                    "rows, put list() around it. Otherwise leave it out of the value"
                )
            self.models.add(value.model)
            self.has_querysets = True
            return self._reduce_queryset(value)
        return NotImplemented

    def _reduce_queryset(self, _: Any) -> Any:
        return NotImplemented


def _only_key(instance: Any) -> Any:
    """Return an instance whose other fields are deferred. Its constructor would read some of them."""
    stub = object.__new__(type(instance))
    vars(stub).update({name: getattr(instance, name) for name in django_copies.key_names(stub)})
    stub._state = state = type(instance._state)()  # noqa: SLF001
    state.db = instance._state.db  # noqa: SLF001
    state.adding = False
    return stub


class _ResultsOnly(_Pickler):
    """Meets only the results of each queryset, and not the instances that its query refers to."""

    def _reduce_queryset(self, queryset: Any) -> Any:
        return list, (), None, iter(queryset)


def _pickled(parts: list[Any]) -> _Pickler:
    """Pickle some parts. ``user.posts.values("title")`` must not store the user's password hash."""
    pickler = _Pickler().add(parts)
    if pickler.has_querysets:
        visible = _ResultsOnly().add(parts).instances
        if hidden := {*map(id, pickler.instances)} - {*map(id, visible)}:
            return _Pickler(hidden).add(parts)
    return pickler


def dumps(parts: list[Any]) -> bytes:
    """Return the stored form of some instances and querysets.

    Raises:
        Inexact: One of them cannot be pickled, or only with a query.
    """
    from django.apps import apps
    from django.conf import settings
    from django.db import Error

    try:
        pickler = _pickled(parts)
        layouts = {}
        for model in pickler.models:
            if apps.get_model(label := model._meta.label) is not model:  # noqa: SLF001
                raise Inexact(f"its {label} is not the installed model, as in a migration")
            layouts[label] = _layout(model)
        has_deferred = any(each.get_deferred_fields() for each in pickler.instances)
        data = pickle.dumps((layouts, has_deferred), _PROTOCOL) + pickler.buffer.getvalue()
        return _sign(data, settings.SECRET_KEY) + data
    except Inexact, Error:
        raise
    except Exception as error:  # An attribute's own hooks may raise anything.
        raise Inexact(f"its Django objects cannot be pickled: {error}") from error


def loads(stored: bytes) -> list[Any]:
    """Return the parts that ``dumps`` was given. Their instances refuse a whole ``save()``.

    Raises:
        ValueError: The signature is unknown, or a model has changed.
        Exception: A class is missing, or its own code has failed.
    """
    if not loaded("django.db.models"):
        raise ValueError("this process does not use Django's models")
    from django.apps import apps
    from django.conf import settings

    signature, data = stored[:_SIGNATURE_BYTES], stored[_SIGNATURE_BYTES:]
    secrets = (settings.SECRET_KEY, *getattr(settings, "SECRET_KEY_FALLBACKS", ()))
    if not any(hmac.compare_digest(signature, _sign(data, secret)) for secret in secrets):
        raise ValueError("the pickle was not signed with SECRET_KEY")
    layouts, has_deferred = pickle.load(file := io.BytesIO(data))  # noqa: S301
    for label, layout in layouts.items():
        if _layout(apps.get_model(label)) != layout:
            raise ValueError(f"{label} was stored with other fields")
    parts, instances = pickle.load(file)  # noqa: S301
    django_copies.mark(instances)
    if has_deferred:
        django_copies.notice_named_fields(_base("Model"))
    return list(parts)


@functools.lru_cache(maxsize=1024)
def _layout(model: Any) -> bytes:
    """Hash a model's fields, and the release of Django, which reads only its own pickles."""
    fields = [
        (field.attname, field.column, type(field).__qualname__, _target(field))
        for field in model._meta.concrete_fields  # noqa: SLF001
    ]
    return hashlib.sha256(repr((sys.modules["django"].__version__, fields)).encode()).digest()[:8]


def _target(field: Any) -> str:
    return field.related_model._meta.label if field.is_relation else ""  # noqa: SLF001


def _sign(data: bytes, secret: str | bytes) -> bytes:
    mac = _signer(secret).copy()
    mac.update(data)
    return mac.digest()


@functools.lru_cache(maxsize=16)
def _signer(secret: str | bytes) -> hmac.HMAC:
    from django.utils.crypto import salted_hmac

    signer: hmac.HMAC = salted_hmac("fencepost.django.rows", b"", secret, algorithm="sha256")
    return signer
