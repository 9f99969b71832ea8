"""Decide whether a worker or its caller sends a mail."""

import functools
import logging
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any, Final

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.core.mail.backends.base import BaseEmailBackend
from django.utils import timezone, translation

from fencepost._libraries.django import undocumented
from fencepost._transactions.django import OfConnection, deferring_tasks
from fencepost.errors import FencepostError
from fencepost.integrations.django.clients import project_settings
from fencepost.integrations.django.mail import rollbacks, sealing
from fencepost.integrations.django.mail.options import LIMITS, destination, project_options
from fencepost.integrations.django.mail.outgoing import (
    Outgoing,
    backend_class,
    mailers,
    open_backend,
)

log: Final = logging.getLogger("fencepost.django")
_BULK_PRIORITY: Final = -1


class QueuedBackend(BaseEmailBackend):
    """Enqueues one task per mail. A mail of a transaction leaves when that transaction ends.

    The caller sends a mail at once if it is an error report, is too large, cannot be pickled, or has a
    connection with options of its own.

    A mailer's ``OPTIONS`` also take ``concurrency``, ``rate_limit`` and ``retries``. Those three apply
    to all queued mailers.

    Args:
        fail_silently: Ignore the errors of a mail that the caller sends itself.
        using: The alias in ``MAILERS`` that delivers. Without ``MAILERS``, the backend in
            ``FENCEPOST["EMAIL_BACKEND"]`` delivers, which defaults to Django's SMTP backend.
        queue_name: One of the ``QUEUES`` in ``TASKS``. It defaults to "default", or to the only queue.
        priority: The priority of each mail's task, from -100 to 100. By default, a connection's first
            mail has 0, and its later ones have -1.

    Raises:
        ImproperlyConfigured: The settings name no other backend that delivers.
    """

    def __init__(
        self,
        fail_silently: bool = False,
        *,
        using: str = "",
        queue_name: str | None = None,
        priority: int | None = None,
        **options: Any,
    ) -> None:
        alias = options.pop("alias", None)
        if alias:
            options = {name: value for name, value in options.items() if name not in LIMITS}
        super().__init__(**{"alias": alias, **options} if alias else {})
        _check_delivery(alias, using)
        defaults = project_options()
        self.fail_silently = fail_silently
        self.queue_name = queue_name or defaults.get("queue_name")
        self.priority = defaults.get("priority") if priority is None else priority
        self._using = using
        self._usual_priority = 0
        # send_mail() passes username=None, and Django adds a private option to those of a caller.
        self._options = {name: value for name, value in options.items() if value is not None}

    def send_messages(self, email_messages: Iterable[Any]) -> int:
        """Return the number of mails that were sent, were enqueued or wait for a transaction."""
        if any(not name.startswith("_") for name in self._options):  # A worker would lack them.
            return self._real_backend().send_messages(email_messages) or 0
        return sum(self._accept(message) for message in email_messages if message.recipients())

    def _accept(self, message: Any) -> int:
        # An error report may be about the worker, or about this transaction.
        if _is_error_report(message) or (enqueue := self._prepare(message)) is None:
            return self._real_backend().send_messages([message]) or 0
        send = functools.partial(self._enqueue_or_send, enqueue)
        if not (transactions := deferring_tasks()):
            return send()
        if outbox := next(filter(_can_store_tasks, transactions), None):
            enqueue()
            rollbacks.send_if_undone([outbox.step()], transactions, send)
        else:  # An earlier enqueue() would lose the mail if Redis failed just before the commit.
            rollbacks.send_at_end(transactions, send)
        return 1

    def _prepare(self, message: Any) -> _Enqueue | None:
        """Return the call that enqueues a copy of a mail, or None if the mail cannot be queued."""
        priority = self._usual_priority if self.priority is None else self.priority
        self._usual_priority = _BULK_PRIORITY
        if (sealed := _seal(message, self._using)) is None:
            return None
        recipients = [*map(str, message.recipients())]
        try:
            options = destination(self.queue_name, priority)
            # Error reports must also work without a task framework.
            from fencepost.integrations.django.mail.delivery import deliver

            task = deliver.using(**options)
            if task.get_backend().fits(task, [recipients, sealed]):
                return _Enqueue(task, recipients, sealed)
            _warn_about_size(task.backend)
        except (FencepostError, ImproperlyConfigured) as error:
            _warn(str(error))
        return None

    def _enqueue_or_send(self, enqueue: _Enqueue) -> int:
        try:
            enqueue()
        except FencepostError as error:
            _warn(str(error))
            outgoing: Outgoing = sealing.unseal(enqueue.sealed)
            return outgoing.send(self._real_backend())
        return 1

    def _real_backend(self) -> Any:
        return open_backend(self._using, self.fail_silently or None, **self._options)


@dataclass(frozen=True, repr=False)
class _Enqueue:
    task: Any
    recipients: list[str]
    sealed: str

    def __call__(self) -> None:
        self.task.enqueue(self.recipients, self.sealed)


def _seal(message: Any, using: str) -> str | None:
    """Return the stored form of a mail, or None if a worker could not restore it."""
    state = (translation.get_language(), timezone.get_current_timezone())
    outgoing = Outgoing(message, using, *state)
    try:
        outgoing.message_id = str(message.message().get("Message-ID", ""))
        return sealing.seal(sealing.snapshot(outgoing))
    except Exception as error:  # The real backend may need neither a MIME form nor a pickle.
        if isinstance(error, ValueError) and outgoing.message_id is None:
            raise  # Django documents this for an invalid header.
        _warn(f"rendering or pickling it raised {type(error).__name__}")
        return None


def _can_store_tasks(transaction: OfConnection) -> bool:
    """Return whether a transaction is the outbox's, and is not already marked for a rollback."""
    connection = transaction.connection
    if connection.alias != project_settings().get("OUTBOX"):
        return False
    return not (undocumented.in_atomic_block(connection) and connection.get_rollback())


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


def _warn(reason: str) -> None:
    log.warning("a mail is sent by its caller, because it was not enqueued: %s", reason)


@functools.cache
def _warn_about_size(backend: str) -> None:
    from fencepost.jobs.options import MAX_PAYLOAD  # Only a site with tasks needs that package.

    log.warning(
        "a mail is too large for its queue, so its caller sends it, and nothing retries it. If Redis "
        'has room for such mails, raise "max_body" in the OPTIONS of TASKS[%r] to 1.5 times their '
        "size, up to %d bytes. Otherwise send a link instead of the attachment. This is logged once",
        backend,
        MAX_PAYLOAD,
    )
