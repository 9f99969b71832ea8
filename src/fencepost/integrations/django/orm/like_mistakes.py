"""Finds the entries of ``FENCEPOST["LIKES"]`` that are valid, but would give wrong counts or pages."""

# Django documents Model._meta and Model._default_manager as public API.
# ruff: noqa: SLF001

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from django.apps import apps
from django.core.checks import Error
from django.db.models import signals

from fencepost.integrations.django import undocumented
from fencepost.integrations.django.fields import ProtectedField
from fencepost.integrations.django.orm.like_settings import LikeSettings

_SIGNALS: Final = ("pre_save", "post_save", "pre_delete", "post_delete", "m2m_changed")


def mistakes_in(entry: LikeSettings) -> Iterator[Error]:
    """Yield an error for each mistake. Its hint has the line to write."""
    place = f"LIKES[{entry.name!r}]"
    for find in (_ordinary_totals, _foreign_totals, _hidden_rows, _receivers, _symmetrical_fields):
        yield from find(entry, place)


def _ordinary_totals(entry: LikeSettings, place: str) -> Iterator[Error]:
    for field in () if entry.keeps_totals else entry.totals:
        if not isinstance(field, ProtectedField):
            protected = "ScoreField" if entry.is_score(field) else "LikeCountField"
            column = f"db_column={field.db_column!r}" if field.db_column else ""
            yield Error(
                "save(), forms and the admin would overwrite this field with an old value.",
                f"If your own view writes the rows and keeps this field, {_release(entry, place)}; "
                'if pages must show its pruned or imported likes, set "KEEP_TOTALS": True instead. '
                f"Otherwise write `{field.name} = {protected}({column})`, import it from "
                "fencepost.integrations.django.fields, and run makemigrations. Then remove the field "
                "from your forms, and from your code that changes it.",
                obj=field,
                id="fencepost.E004",
            )


def _foreign_totals(entry: LikeSettings, place: str) -> Iterator[Error]:
    for field, rivals in entry.rivals.items():
        # Two children of one model inherit its field, but have different items.
        for other in filter(lambda each: each.includes_items_of(entry), rivals):
            if entry.name > other.name or not entry.includes_items_of(other):  # Report a pair once.
                yield Error(
                    f"The entries {other.name!r} and {entry.name!r} of LIKES both count in this field.",
                    f"If it is the total of {other.name!r}, {_release(entry, place)}, or name a "
                    "field of its own there. Otherwise change the other entry in that way. `migrate` "
                    "then says how to correct the counts.",
                    obj=field,
                    id="fencepost.E005",
                )
    if entry.has_separate_ids:
        yield Error(
            f"The likes of {place} refer to {entry.target}, but its counts are saved by "
            f"{entry.item_id}, so a like would change the count of another item.",
            f"Move the count fields to {entry.item_class.__name__} itself, or {_release(entry, place)}.",
            obj=entry.totals[0],
            id="fencepost.E005",
        )


def _release(entry: LikeSettings, place: str) -> str:
    """Say how an entry leaves the item's fields alone."""
    if entry.kinds is None:
        return f'set "COUNT": None in {place}'
    return f"remove the field from COUNT, COUNTS and SCORE in {place}"


def _hidden_rows(entry: LikeSettings, place: str) -> Iterator[Error]:
    if "WHERE" not in entry.config and _filters(apps.get_model(entry.config["MODEL"])):
        yield Error(
            "The default manager of this model hides rows, which fencepost would count as likes.",
            f'If the hidden rows are withdrawn likes, describe the others in {place}, as in "WHERE": '
            '{"removed": False}, "ON_UNLIKE": {"removed": True}. If every row is a like, set '
            '"WHERE": {}.',
            obj=entry.model,
            id="fencepost.E006",
        )


def _filters(model: Any) -> bool:
    try:
        return bool(model._default_manager.all().query.where)
    except Exception:  # It needs a request, such as for its tenant.
        return True


def _receivers(entry: LikeSettings, place: str) -> Iterator[Error]:
    if "ON_FLUSH" in entry.config:
        return
    models = apps.get_models(include_auto_created=True)
    found = {
        f"{getattr(receiver, '__qualname__', receiver)} ({signal})"
        for model in models
        if model._meta.concrete_model is entry.model
        for signal in _SIGNALS
        for receiver in undocumented.receivers_of(getattr(signals, signal), model)
        if not getattr(receiver, "__module__", "").startswith("fencepost.")
    }
    if found:
        yield Error(
            "fencepost saves likes without signals, so it would skip these receivers: "
            f"{', '.join(sorted(found))}.",
            "If they must run for each like, do their work in a hook too, and name it in "
            f'{place}, as in "ON_FLUSH": "blog.hooks.on_flush". If they need not, or your own view '
            'writes every like, set "ON_FLUSH": None.',
            obj=entry.model,
            id="fencepost.E007",
        )


def _symmetrical_fields(entry: LikeSettings, place: str) -> Iterator[Error]:
    for field in entry.item_model._meta.many_to_many:
        if field.remote_field.through is entry.model and field.remote_field.symmetrical:
            yield Error(
                "This field is symmetrical, but a like would write only one of its two rows.",
                "If a like need not be mutual, give the field `symmetrical=False`. Otherwise remove "
                f"{place}, and keep writing the field through the ORM.",
                obj=field,
                id="fencepost.E008",
            )
