"""The task that delivers a queued mail. Stored jobs name it, and its errors, by their paths."""

import contextlib
import dataclasses
import functools
import logging
import smtplib
import traceback
from collections.abc import Callable
from typing import Any, Final

from django.core.mail.backends import smtp

from fencepost.integrations.django.mail import options, sealing
from fencepost.integrations.django.mail.failures import describe, is_permanent, is_permanent_reply
from fencepost.integrations.django.mail.outgoing import Outgoing, open_backend
from fencepost.integrations.django.tasks import framework
from fencepost.integrations.django.tasks.options import task_options
from fencepost.jobs import Backoff

log: Final = logging.getLogger("fencepost.django")
# Django's default is no timeout, so a silent server would keep a worker's slot.
_CONNECT_TIMEOUT: Final = 30
_REPLY_TIMEOUT: Final = 600  # RFC 5321 advises it, because a slow server may have stored the mail.
_ANYMAIL_REFUSED: Final = frozenset({"failed", "invalid", "rejected"})
_SMTP_OK: Final = 250
_SMTP_SEND_CONTENT: Final = 354


class NotDelivered(Exception):
    """A mail was not delivered, and a later attempt may succeed."""


class Rejected(Exception):
    """A mail was refused permanently."""


def _any_queue() -> dict[str, str]:
    """Return a queue in which Django lets the task be defined. Each mail names its own."""
    backend = options.task_backends()[0]
    queues = backend.queues or ["default"]
    return {
        "backend": backend.alias,
        "queue_name": "default" if "default" in queues else next(iter(queues)),
    }


@task_options(backoff=Backoff(), no_retry_on=Rejected, result_ttl=0, **options.limits())
@framework.base.task(takes_context=True, **_any_queue())  # type: ignore[untyped-decorator]
def deliver(context: Any, recipients: list[str], sealed: str) -> list[str] | None:
    """Send one mail. ``recipients`` is not signed, so it is only for display.

    If some recipients are left to new jobs, this returns the addresses that have the mail.
    """
    codes: dict[str, int] = {}
    failure = _attempt(sealing.unseal(sealed), codes)
    accepted = [address for address, code in codes.items() if code == _SMTP_OK]
    rejected = [address for address, code in codes.items() if is_permanent_reply(code)]
    deferred = [address for address in codes if address not in {*accepted, *rejected}]
    if failure and not accepted and not (rejected and deferred):
        raise failure
    if not (failure or deferred or rejected):
        return None
    # The recipients' outcomes differ. New jobs are retried or dead, and nobody gets a second copy.
    task = context.task_result.task  # It has this mail's queue and priority.
    outgoing = sealing.unseal(sealed)  # The backend may have changed the first copy.
    if failure or deferred:
        rest = dataclasses.replace(outgoing, settled=(*outgoing.settled, *accepted, *rejected))
        task.enqueue(deferred or recipients, sealing.seal(rest))
    if rejected:
        task.enqueue(rejected, sealing.seal(dataclasses.replace(outgoing, only=tuple(rejected))))
    return accepted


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
            kind = Rejected if statuses or is_permanent(error) else NotDelivered
            return kind(describe(error, outgoing.message))
        log.warning(
            "the provider accepted a mail, and then its backend raised %s",
            describe(error, outgoing.message),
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
    backend.open = functools.partial(_open, backend, backend.open)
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


def _open(backend: Any, connect: Callable[[], object]) -> object:
    """Connect, and give the server ten minutes to confirm a mail's content, whatever the timeout is.

    A shorter wait would repeat a mail that a slow server has already stored.
    """
    earlier = backend.connection
    result = connect()
    if (connection := backend.connection) is earlier or not getattr(connection, "sock", None):
        return result
    getreply = connection.getreply

    def read_reply() -> tuple[int, bytes]:
        code, text = getreply()
        at_least = _REPLY_TIMEOUT if code == _SMTP_SEND_CONTENT else 0
        connection.sock.settimeout(max(backend.timeout, at_least))
        return code, text

    connection.getreply = read_reply
    return result
