"""The task that delivers a queued mail. Stored jobs name it by its path."""

from __future__ import annotations

import dataclasses
import re
import smtplib
import traceback
from typing import Any, Final

from django.core.exceptions import ImproperlyConfigured

from fencepost.integrations.django.mail import sealing
from fencepost.integrations.django.mail.outgoing import Outgoing, open_backend
from fencepost.integrations.django.tasks import framework
from fencepost.integrations.django.tasks.backend import FencepostBackend
from fencepost.integrations.django.tasks.options import task_options

_SMTP_SIGN_IN_REQUIRED: Final = 530
_HTTP_TEMPORARY: Final = (401, 403, 408, 429)  # The first two concern the account, not the mail.


class NotDelivered(Exception):
    """A mail was not delivered, and a later attempt may succeed."""


class Rejected(Exception):
    """A mail was refused permanently."""


def _home() -> dict[str, str]:
    """Return the task backend and the queue for mail. Both are "default" if the site allows it."""
    for alias in sorted(framework.task_backends, key=lambda alias: alias != "default"):
        if isinstance(backend := framework.task_backends[alias], FencepostBackend):
            queues = backend.queues or ["default"]
            return {
                "backend": alias,
                "queue_name": "default" if "default" in queues else min(queues),
            }
    raise ImproperlyConfigured("TASKS has no FencepostBackend")


def enqueue(outgoing: Outgoing) -> None:
    """Enqueue a mail. Operators see only the first argument."""
    deliver.using(**_home()).enqueue(outgoing.recipients(), sealing.seal(outgoing))


@task_options(retries=60, no_retry_on=Rejected, result_ttl=0)
@framework.base.task(**_home())  # type: ignore[untyped-decorator]
def deliver(recipients: list[str], sealed: str) -> None:
    """Send one mail. ``recipients`` is not signed, so it is only for display."""
    outgoing = sealing.unseal(sealed)
    backend = open_backend(outgoing.using)
    try:
        _, refused = outgoing.send(backend)
    except Exception as error:
        failure = (Rejected if _is_permanent(error) else NotDelivered)(_describe(error))
    except BaseException as error:  # A time limit has interrupted the backend.
        traceback.clear_frames(error.__traceback__)
        raise
    else:
        if refused:  # Their own job is retried or dead, and the others get no second copy.
            enqueue(dataclasses.replace(outgoing, remaining=refused))
        return
    # The original error must not be chained. Its text and its frames can hold the mail's content.
    raise failure


def _is_permanent(error: Exception) -> bool:
    if isinstance(error, smtplib.SMTPRecipientsRefused):
        return all(code >= 500 for code, _ in error.recipients.values())
    if isinstance(error, smtplib.SMTPSenderRefused | smtplib.SMTPDataError):
        return error.smtp_code >= 500 and error.smtp_code != _SMTP_SIGN_IN_REQUIRED
    if (status := _http_status(error)) >= 400:
        return status < 500 and status not in _HTTP_TEMPORARY
    if isinstance(error, OSError):  # An invalid certificate is a ValueError too.
        return False
    # Backends raise the first two for an invalid address, or for an option that they lack.
    return isinstance(error, ValueError | TypeError) or any(
        kind.__name__ == "AnymailRecipientsRefused" for kind in type(error).__mro__
    )


def _http_status(error: Any) -> int:
    status = getattr(error, "status_code", None)
    status = status or getattr(getattr(error, "response", None), "status_code", None)
    return status if isinstance(status, int) else 0


def _describe(error: Exception) -> str:
    """Describe an error without any text from a party that has seen the mail's content."""
    name = type(error).__name__
    if isinstance(error, smtplib.SMTPDataError):  # A spam filter quotes the link that it dislikes.
        detail = re.search(r"\b[45]\.\d{1,3}\.\d{1,3}\b", str(error.smtp_error))
        return f"{name}: {error.smtp_code} {detail[0] if detail else ''}".rstrip()
    if isinstance(
        error,
        smtplib.SMTPRecipientsRefused
        | smtplib.SMTPSenderRefused
        | smtplib.SMTPAuthenticationError
        | smtplib.SMTPConnectError,
    ):
        return f"{name}: {error}"
    if status := _http_status(error):
        return f"{name}: HTTP status {status}"
    if isinstance(error, OSError) and error.errno:
        return f"{name}: {error.strerror}"
    frame = traceback.extract_tb(error.__traceback__)[-1]
    return f"{name} in {frame.filename}, line {frame.lineno}"
