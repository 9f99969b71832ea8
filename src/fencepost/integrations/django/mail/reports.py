"""Give a receiver of ``task_finished`` the outcome of a queued mail."""

import contextlib
from dataclasses import dataclass, field
from email.utils import parseaddr
from typing import Any

from django.utils.encoding import punycode

from fencepost.integrations.django.mail import sealing
from fencepost.integrations.django.mail.outgoing import Outgoing


@dataclass(frozen=True)
class DeliveryReport:
    """The final outcome of a queued mail for some of its recipients.

    Attributes:
        message: A copy of the ``EmailMessage``, as the site sent it.
        recipients: The addresses that this report is about, without their display names.
        is_delivered: Whether the mail server or the provider has accepted the mail for them.
    """

    message: Any = field(repr=False)
    recipients: list[str]
    is_delivered: bool


def delivery_report(task_result: Any) -> DeliveryReport | None:
    """Return the outcome of a mail's task, or None for any other task.

    Call it in a receiver of Django's ``task_finished``. If an SMTP server treats a mail's recipients
    differently, the mail has several tasks, and each reports its own recipients.
    """
    from fencepost.jobs.encoding.record import (
        MAIL_TASK,  # Only a site with tasks needs that package.
    )

    if task_result.task.module_path != MAIL_TASK or not task_result.is_finished:
        return None
    outgoing: Outgoing = sealing.unseal(task_result.args[1])
    is_delivered = task_result.status == "SUCCESSFUL"
    accepted = task_result.return_value if is_delivered else None
    # An SMTP server has got these addresses in another form than the message has.
    own = {_identity(each): _bare(each) for each in outgoing.message.recipients()}
    selected = (outgoing.only or own) if accepted is None else accepted
    concerned = {*map(_identity, selected)} - {*map(_identity, outgoing.settled)}
    recipients = [address for identity, address in own.items() if identity in concerned]
    return DeliveryReport(outgoing.message, recipients, is_delivered)


def _bare(address: object) -> str:
    return parseaddr(str(address))[1] or str(address)


def _identity(address: object) -> str:
    name, _, domain = _bare(address).rpartition("@")
    with contextlib.suppress(UnicodeError):  # The mail is dead for an invalid domain.
        domain = punycode(domain)
    return f"{name}@{domain.lower()}"
