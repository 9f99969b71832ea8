"""A mail with the state of its request, and the backend that delivers it."""

from dataclasses import dataclass
from datetime import tzinfo
from typing import Any, Final

from django.conf import settings
from django.core import mail
from django.utils import timezone, translation
from django.utils.module_loading import import_string

from fencepost.integrations.django.clients import project_settings

_SMTP: Final = "django.core.mail.backends.smtp.EmailBackend"


@dataclass(repr=False)
class Outgoing:
    """A mail that has not left yet. Queued mails name this class and its fields.

    Attributes:
        using: The alias in ``MAILERS`` that delivers it. It is empty without that setting.
        only: If there are any, an SMTP server gets only these addresses.
        settled: The addresses that an SMTP server has accepted, or that have a job of their own.
    """

    message: Any
    using: str
    language: str | None
    time_zone: tzinfo
    message_id: str | None = None
    only: tuple[str, ...] = ()
    settled: tuple[str, ...] = ()

    def send(self, backend: Any) -> int:
        """Give the mail to a backend, and return the backend's count."""
        # Anymail's backends have an esp_name. Their APIs assign the id, and some reject the header.
        if self.message_id and not hasattr(backend, "esp_name"):
            headers = self.message.extra_headers
            if "message-id" not in map(str.lower, headers):
                self.message.extra_headers = {**headers, "Message-ID": self.message_id}
        with translation.override(self.language), timezone.override(self.time_zone):
            return backend.send_messages([self.message]) or 0


def mailers() -> dict[str, Any] | None:
    """Return the ``MAILERS`` setting, or None if the site or its Django has none."""
    return getattr(settings, "MAILERS", None) if hasattr(mail, "mailers") else None


def backend_class(using: str) -> Any:
    """Return the class of a mailer, or that of the ``FENCEPOST`` setting for an empty alias."""
    if using:
        return import_string((mailers() or {})[using].get("BACKEND", _SMTP))
    return import_string(project_settings().get("EMAIL_BACKEND", _SMTP))


def open_backend(using: str, fail_silently: bool | None, **options: Any) -> Any:
    """Create the backend that delivers. Arguments other than None override its settings."""
    if (configured := mailers()) is None:
        path = project_settings().get("EMAIL_BACKEND", _SMTP)
        return mail.get_connection(path, fail_silently=bool(fail_silently), **options)
    # A mail may have been queued before the site had MAILERS.
    using = using or configured["default"].get("OPTIONS", {}).get("using", "default")
    backend = backend_class(using)(alias=using, **configured[using].get("OPTIONS", {}) | options)
    if fail_silently is not None:
        backend.fail_silently = fail_silently
    return backend
