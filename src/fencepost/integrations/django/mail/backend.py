"""Decide when a mail leaves, and whether a worker or its caller sends it."""

import copy
import logging
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Final

from django.conf import settings
from django.core import checks
from django.core.exceptions import ImproperlyConfigured
from django.core.mail.backends.base import BaseEmailBackend
from django.utils import timezone, translation

from fencepost._transactions import django as atomic
from fencepost.errors import FencepostError
from fencepost.integrations.django.clients import project_settings
from fencepost.integrations.django.mail import sealing
from fencepost.integrations.django.mail.outgoing import (
    Outgoing,
    backend_class,
    mailers,
    open_backend,
)

log: Final = logging.getLogger("fencepost.django")
_PATH: Final = "fencepost.integrations.django.mail.QueuedBackend"


class QueuedBackend(BaseEmailBackend):
    """Enqueues one task per mail. A mail of a transaction leaves at the commit.

    The caller sends a mail itself, also at the commit, if its connection has options of its own, if
    it cannot be pickled, or if it cannot be enqueued. Mails of ``mail_admins()`` leave at once.

    Args:
        fail_silently: Ignore the errors of a mail that the caller sends itself.
        using: The alias in ``MAILERS`` that delivers. Without ``MAILERS``, the backend in
            ``FENCEPOST["EMAIL_BACKEND"]`` delivers, which defaults to Django's SMTP backend.

    Raises:
        ImproperlyConfigured: The settings name no other backend that delivers.
    """

    def __init__(self, fail_silently: bool = False, *, using: str = "", **options: Any) -> None:
        alias = options.pop("alias", None)
        super().__init__(**{"alias": alias, **options} if alias else {})
        _check_delivery(alias, using)
        self.fail_silently = fail_silently
        self._using = using
        # send_mail() passes username=None, and Django adds a private option to those of a caller.
        self._options = {name: value for name, value in options.items() if value is not None}
        self._has_own_options = any(not name.startswith("_") for name in self._options)

    def send_messages(self, email_messages: Iterable[Any]) -> int:
        """Return the number of mails that were sent, were enqueued or wait for the commit."""
        return sum(self._accept(message) for message in email_messages if message.recipients())

    def _accept(self, message: Any) -> int:
        if _is_error_report(message):  # It may be about the worker, or about this transaction.
            return self._real_backend().send_messages([message]) or 0
        state = (translation.get_language(), timezone.get_current_timezone())
        outgoing = Outgoing(message, self._using, *state)
        try:
            outgoing.message_id = str(message.message().get("Message-ID", ""))
            outgoing = sealing.snapshot(outgoing)  # The caller may change the mail and resend it.
        except Exception as error:  # The real backend may need neither a MIME form nor a pickle.
            if isinstance(error, ValueError) and outgoing.message_id is None:
                raise  # Django documents this for an invalid header.
            _warn(f"rendering or pickling it raised {type(error).__name__}")
            outgoing.message = _shallow_snapshot(message)
            return _at_commit(partial(self._send_here, outgoing))
        if self._has_own_options:
            return _at_commit(partial(self._send_here, outgoing))
        outbox = project_settings().get("OUTBOX")
        if any(each.connection.alias == outbox for each in atomic.deferring_tasks()):
            return self._enqueue(outgoing)
        # An earlier enqueue() would lose the mail if Redis failed just before the commit.
        return _at_commit(partial(self._enqueue, outgoing))

    def _enqueue(self, outgoing: Outgoing) -> int:
        try:
            # Error reports must also work without a task framework.
            from fencepost.integrations.django.mail.delivery import enqueue

            enqueue(outgoing, outgoing.message.recipients())
        except (FencepostError, ImproperlyConfigured) as error:
            _warn(str(error))
            return _at_commit(partial(self._send_here, outgoing))
        return 1

    def _send_here(self, outgoing: Outgoing) -> int:
        return outgoing.send(self._real_backend())

    def _real_backend(self) -> Any:
        return open_backend(self._using, self.fail_silently or None, **self._options)


def check_mailers(**_: object) -> list[Any]:
    """Report a ``QueuedBackend`` whose settings name no backend that delivers."""
    try:
        for alias, config in (mailers() or {}).items():
            if config.get("BACKEND") == _PATH:
                QueuedBackend(alias=alias, **config.get("OPTIONS", {}))
    except (ImproperlyConfigured, ImportError) as error:
        return [checks.Error(str(error), id="fencepost.E001")]
    return []


def _check_delivery(alias: str | None, using: str) -> None:
    if (configured := mailers()) is None:
        if using or issubclass(backend_class(""), QueuedBackend):
            raise ImproperlyConfigured(
                'without MAILERS, FENCEPOST["EMAIL_BACKEND"] must name the backend that delivers, '
                'such as "django.core.mail.backends.smtp.EmailBackend"'
            )
    elif using not in configured or issubclass(backend_class(using), QueuedBackend):
        raise ImproperlyConfigured(
            f'MAILERS[{alias!r}] needs "OPTIONS": {{"using": ALIAS}} with the alias of another '
            f"mailer that delivers, got {using!r}"
        )


def _is_error_report(message: Any) -> bool:
    admins = {str(each[1] if isinstance(each, list | tuple) else each) for each in settings.ADMINS}
    return (
        message.from_email == settings.SERVER_EMAIL
        and set(map(str, message.recipients())) == admins
        and str(message.subject).startswith(str(settings.EMAIL_SUBJECT_PREFIX))
    )


def _shallow_snapshot(message: Any) -> Any:
    message = copy.copy(message)
    for name, value in vars(message).items():
        if type(value) in (list, dict):
            vars(message)[name] = value.copy()
    return message


def _warn(reason: str) -> None:
    log.warning("a mail is sent by its caller, because it was not enqueued: %s", reason)


def _at_commit(send: Callable[[], int]) -> int:
    """Call ``send`` now, or after the last of this thread's transactions has committed."""
    if not (steps := [transaction.step() for transaction in atomic.deferring_tasks()]):
        return send()

    def send_if_committed() -> None:
        if all(step.is_committed for step in steps):
            send()

    for step in steps:
        step.transaction.after_commit(send_if_committed, late=True, raises=True)
    return 1
