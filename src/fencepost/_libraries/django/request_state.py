"""Describes the active language and time zone, and carries them into another thread.

The script prefix and the URLconf are carried too.
Django keeps them in objects of asgiref's class ``Local``. Since asgiref 3.12, a copy of the context
no longer shows them to another thread. No other ``Local`` is carried, because those of Django's cache
backends and database connections hold objects that are not thread-safe.

With asgiref 3.8, an async background refresh sees its request's later changes, such as the end of
``override()``.
"""

import contextlib
import sys
from collections.abc import Callable
from contextvars import Context
from functools import lru_cache, partial
from typing import Any, NamedTuple

from fencepost._libraries.django import loaded, tenants
from fencepost._libraries.django.undocumented import active_in, setting


class Audience(NamedTuple):
    """Whom a call is for. The site's default language and time zone are empty, as is no tenant."""

    language: str
    zone: str
    tenant: str


def audience(tenant: str | None = None) -> Audience | None:
    """Return the state that can change a result, or None if it is all empty.

    An async caller passes its ``tenant``. A module that is not imported has nothing active.
    """
    if (default := setting("LANGUAGE_CODE")) is None:
        return None
    language = zone = ""
    if catalog := active_in(sys.modules.get("django.utils.translation.trans_real")):
        language = _language_of(catalog, default)
    if active := active_in(sys.modules.get("django.utils.timezone")):
        zone = getattr(active, "key", None) or active.tzname(None) or str(active)
        zone = "" if zone == setting("TIME_ZONE") else zone
    tenant = tenants.of_thread() if tenant is None else tenant
    return Audience(language, zone, tenant) if language or zone or tenant else None


@lru_cache(maxsize=256)
def _language_of(_catalog: object, default: str) -> str:
    """Return the language of the active catalog, unless it is the site's default."""
    translation = sys.modules["django.utils.translation"]
    if (language := translation.get_language()) is None:  # Untranslated text is English.
        return "" if default.lower() in ("en", "en-us") else "untranslated"
    try:  # LocaleMiddleware activates "en" for the default "en-us".
        variant = translation.get_supported_language_variant(default)
    except LookupError:
        variant = default
    return "" if language.lower() in (default.lower(), variant.lower()) else str(language)


def with_request_state[T](function: Callable[..., T]) -> Callable[..., T]:
    """Give a plain function the state of this moment. Call the result in a copy of the context."""
    setters = _setters()
    if not setters:
        return function

    def call(*args: Any) -> T:
        # An earlier asgiref changes a Local in place, which in this copy would reach the caller.
        own = Context()
        for setter in setters:
            own.run(setter)
        for variable, value in own.items():
            variable.set(value)
        return function(*args)

    return call


def _setters() -> list[Callable[[], None]]:
    """Return the calls that restore the current state. A module that is not imported has none."""
    setters: list[Callable[[], None]] = []
    if loaded("django.utils.translation.trans_real"):
        translation = loaded("django.utils.translation")
        setters.append(partial(_activate_language, translation, translation.get_language()))
    if timezone := loaded("django.utils.timezone"):
        with contextlib.suppress(Exception):  # TIME_ZONE may be None, or unknown to the system.
            setters.append(partial(timezone.activate, timezone.get_current_timezone()))
    if urls := loaded("django.urls.base"):
        setters.append(partial(urls.set_script_prefix, urls.get_script_prefix()))
        setters.append(partial(urls.set_urlconf, urls.get_urlconf()))
    return setters


def _activate_language(translation: Any, language: str | None) -> None:
    translation.deactivate_all()
    if language is not None:
        translation.deactivate()
        if translation.get_language() != language:  # Activating even the default needs setup().
            translation.activate(language)
