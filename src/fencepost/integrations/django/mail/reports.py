"""Give a receiver of ``task_finished`` the outcome of a queued mail."""

from dataclasses import dataclass, field
from email.utils import parseaddr
from typing import Any, Final

from fencepost.integrations.django.mail import sealing
from fencepost.integrations.django.mail.outgoing import Outgoing

_TASK: Final = "fencepost.integrations.django.mail.delivery.deliver"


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
    if task_result.task.module_path != _TASK or not task_result.is_finished:
        return None
    listed, sealed = task_result.args
    outgoing: Outgoing = sealing.unseal(sealed)
    is_delivered = task_result.status == "SUCCESSFUL"
    if is_delivered and task_result.return_value is not None:
        listed = task_result.return_value
    settled = {parseaddr(each)[1] for each in outgoing.settled}
    addresses = [parseaddr(each)[1] or each for each in listed]
    recipients = [address for address in addresses if address not in settled]
    return DeliveryReport(outgoing.message, recipients, is_delivered)
