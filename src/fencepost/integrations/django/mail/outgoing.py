"""A mail with the state of its request, and its transfer to the backend that delivers it."""

from __future__ import annotations

import contextlib
import copy
import smtplib
from collections.abc import Callable
from dataclasses import dataclass
from datetime import tzinfo
from functools import partial
from typing import Any, Final

from django.conf import settings
from django.core import mail
from django.core.mail.backends import smtp
from django.utils import timezone, translation
from django.utils.module_loading import import_string

from fencepost.integrations.django.clients import project_settings

_SMTP: Final = "django.core.mail.backends.smtp.EmailBackend"
_TIMEOUT: Final = 30  # Django's default is no limit, so a silent server would keep a worker's slot.


@dataclass(repr=False)
class Outgoing:
    """A mail that has not left yet. Queued mails name this class and its fields.

    Attributes:
        using: The alias in ``MAILERS`` that delivers it. It is empty without that setting.
        remaining: The addresses that an SMTP server has refused, if it has accepted the others.
    """

    message: Any
    using: str
    language: str | None
    time_zone: tzinfo
    message_id: str | None = None
    remaining: list[str] | None = None

    def recipients(self) -> list[str]:
        """Return the addresses that the mail must still reach."""
        return self.remaining or [*map(str, self.message.recipients())]

    def send(self, backend: Any) -> tuple[int, list[str]]:
        """Send the mail. Return the backend's count, and the addresses that it silently left out."""
        message = copy.copy(self.message)
        if self.message_id:  # Some APIs reject it in extra_headers, so only the MIME form gets it.
            message.message = partial(_render, message.message, self.message_id)
        if self.remaining:
            message.recipients = self.recipients
        refused: list[str] = []
        with translation.override(self.language), timezone.override(self.time_zone):
            try:
                if isinstance(backend, smtp.EmailBackend):
                    backend.timeout = backend.timeout or _TIMEOUT
                    if backend.open() is None and not backend.connection:  # It failed silently.
                        return 0, []
                    _collect_refusals(backend.connection, refused)
                return backend.send_messages([message]) or 0, refused
            finally:
                with contextlib.suppress(OSError):  # A failed QUIT must not repeat a sent mail.
                    backend.close()


def _render(render: Callable[..., Any], message_id: str, **options: Any) -> Any:
    rendered = render(**options)
    del rendered["Message-ID"]
    rendered["Message-ID"] = message_id
    return rendered


def _collect_refusals(connection: smtplib.SMTP, refused: list[str]) -> None:
    """``sendmail`` raises only if all recipients are refused, and Django ignores what it returns."""
    sendmail = connection.sendmail

    def collect(*args: Any, **options: Any) -> Any:
        refused.extend(result := sendmail(*args, **options))
        return result

    vars(connection)["sendmail"] = collect


def mailers() -> dict[str, Any] | None:
    """Return the ``MAILERS`` setting, or None if the site or its Django has none."""
    return getattr(settings, "MAILERS", None) if hasattr(mail, "mailers") else None


def backend_class(using: str) -> Any:
    """Return the class of a mailer, or that of the ``FENCEPOST`` setting for an empty alias."""
    if using:
        return import_string((mailers() or {})[using].get("BACKEND", _SMTP))
    return import_string(project_settings().get("EMAIL_BACKEND", _SMTP))


def open_backend(using: str, fail_silently: bool = False, **options: Any) -> Any:
    """Create the backend that delivers. ``options`` override those in its settings."""
    if (configured := mailers()) is None:
        path = project_settings().get("EMAIL_BACKEND", _SMTP)
        return mail.get_connection(path, fail_silently=fail_silently, **options)
    # A mail may have been queued before the site had MAILERS.
    using = using or configured["default"].get("OPTIONS", {}).get("using", "default")
    backend = backend_class(using)(alias=using, **configured[using].get("OPTIONS", {}) | options)
    backend.fail_silently = fail_silently  # A worker must see a failure, whatever the settings say.
    return backend
