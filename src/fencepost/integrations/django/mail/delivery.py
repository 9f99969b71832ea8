"""The task that delivers a queued mail. Stored jobs name it by its path."""

import contextlib
import dataclasses
import logging
import re
import smtplib
import traceback
from collections.abc import Iterable
from typing import Any, Final

from django.core.exceptions import ImproperlyConfigured
from django.core.mail.backends import smtp

from fencepost.integrations.django.mail import sealing
from fencepost.integrations.django.mail.outgoing import Outgoing, open_backend
from fencepost.integrations.django.tasks import framework
from fencepost.integrations.django.tasks.backend import FencepostBackend
from fencepost.integrations.django.tasks.options import task_options
from fencepost.jobs import Backoff

log: Final = logging.getLogger("fencepost.django")
# Django's default is no timeout, so a silent server would keep a worker's slot.
_CONNECT_TIMEOUT: Final = 30
_REPLY_TIMEOUT: Final = 600  # RFC 5321 advises it, because a slow server may have stored the mail.
_ANYMAIL_REFUSED: Final = frozenset({"failed", "invalid", "rejected"})
_SMTP_OK: Final = 250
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
            queue = "default" if "default" in queues else min(queues)
            return {"backend": alias, "queue_name": queue}
    raise ImproperlyConfigured("TASKS has no FencepostBackend")


def enqueue(outgoing: Outgoing, recipients: Iterable[object]) -> None:
    """Enqueue a mail. Operators see only ``recipients``."""
    deliver.using(**_home()).enqueue([*map(str, recipients)], sealing.seal(outgoing))


@task_options(retries=60, backoff=Backoff(), no_retry_on=Rejected, result_ttl=0)
@framework.base.task(**_home())  # type: ignore[untyped-decorator]
def deliver(recipients: list[str], sealed: str) -> None:
    """Send one mail. ``recipients`` is not signed, so it is only for display."""
    codes: dict[str, int] = {}
    failure = _attempt(sealing.unseal(sealed), codes)
    accepted = [address for address, code in codes.items() if code == _SMTP_OK]
    rejected = [address for address, code in codes.items() if _is_permanent_reply(code)]
    deferred = [address for address in codes if address not in {*accepted, *rejected}]
    if failure and not accepted and not (rejected and deferred):
        raise failure
    # The recipients' outcomes differ. New jobs are retried or dead, and nobody gets a second copy.
    outgoing = sealing.unseal(sealed)  # The backend may have changed the first copy.
    if failure or deferred:
        settled = (*outgoing.settled, *accepted, *rejected)
        enqueue(dataclasses.replace(outgoing, settled=settled), deferred or recipients)
    if rejected:
        enqueue(dataclasses.replace(outgoing, only=tuple(rejected)), rejected)


def _attempt(outgoing: Outgoing, codes: dict[str, int]) -> Exception | None:
    """Send a mail, and put each address's SMTP reply into ``codes``. Return the error to raise.

    The original error is not chained, because its text and its frames can hold the mail's content.
    """
    backend = open_backend(outgoing.using, fail_silently=False)
    earlier = getattr(outgoing.message, "anymail_status", None)
    try:
        if isinstance(backend, smtp.EmailBackend):
            _connect(backend, outgoing, codes)
        outgoing.send(backend)
    except Exception as error:
        answer = getattr(outgoing.message, "anymail_status", None)
        statuses = answer.status if answer and answer is not earlier else None
        if not statuses or statuses <= _ANYMAIL_REFUSED:
            kind = Rejected if statuses or _is_permanent(error) else NotDelivered
            return kind(_describe(error))
        log.warning(
            "the provider accepted a mail, and then its backend raised %s", _describe(error)
        )
    except BaseException as error:  # A time limit has interrupted the backend.
        traceback.clear_frames(error.__traceback__)
        raise
    finally:
        with contextlib.suppress(Exception):  # A failed QUIT must not repeat a sent mail.
            backend.close()
    return None


def _connect(backend: Any, outgoing: Outgoing, codes: dict[str, int]) -> None:
    """Open an SMTP connection that leaves out settled addresses, and records the others' replies.

    No other connection's replies may be recorded. It would get every address again, so each new job
    would split again.
    """
    timeout = backend.timeout
    backend.timeout = timeout or _CONNECT_TIMEOUT
    backend.open()
    if not getattr(backend.connection, "sock", None):  # A subclass connects in its own way.
        return
    backend.timeout = timeout or _REPLY_TIMEOUT
    backend.connection.sock.settimeout(backend.timeout)
    sendmail = backend.connection.sendmail

    def send_to_the_rest(sender: str, addresses: list[str], *args: Any, **options: Any) -> Any:
        rest = [each for each in addresses if each not in outgoing.settled]
        rest = [each for each in rest if each in outgoing.only] if outgoing.only else rest
        try:  # It raises only if it sent nothing, and Django ignores the refusals that it returns.
            refused = sendmail(sender, rest, *args, **options) if rest else {}
        except smtplib.SMTPRecipientsRefused as error:
            codes.update({address: code for address, (code, _) in error.recipients.items()})
            raise
        codes.update({each: refused[each][0] if each in refused else _SMTP_OK for each in rest})
        return refused

    backend.connection.sendmail = send_to_the_rest


def _is_permanent_reply(code: int) -> bool:
    return code >= 500 and code != _SMTP_SIGN_IN_REQUIRED


def _is_permanent(error: Exception) -> bool:
    if isinstance(error, smtplib.SMTPRecipientsRefused):
        return all(_is_permanent_reply(code) for code, _ in error.recipients.values())
    if isinstance(error, smtplib.SMTPSenderRefused | smtplib.SMTPDataError):
        return _is_permanent_reply(error.smtp_code)
    if (status := _http_status(error)) >= 400:
        return status < 500 and status not in _HTTP_TEMPORARY
    if isinstance(error, OSError):  # An invalid certificate is a ValueError too.
        return False
    # Backends raise these for an invalid address, or for an option that they lack.
    return isinstance(error, ValueError | TypeError)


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
    hint = "; an address or an option may be invalid" if isinstance(error, ValueError) else ""
    return f"{name} in {frame.filename}, line {frame.lineno}{hint}"
