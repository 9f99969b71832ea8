"""Decide whether a delivery is retried, and describe its error."""

import contextlib
import smtplib
import traceback
from typing import Any, Final

from fencepost._core.iterables import causes
from fencepost._core.text import printable
from fencepost.integrations.django.mail.redaction import redact

_SMTP_SIGN_IN_REQUIRED: Final = 530
# These concern the account and not the mail: its credentials, its quota or its rate.
_HTTP_TEMPORARY: Final = (401, 402, 403, 408, 420, 429)


def is_permanent_reply(code: int) -> bool:
    """Return whether an SMTP server would give the same refusal to a later attempt."""
    return code >= 500 and code != _SMTP_SIGN_IN_REQUIRED


def is_permanent(error: Exception) -> bool:
    """Return whether a backend would raise the same error in a later attempt."""
    if isinstance(error, smtplib.SMTPRecipientsRefused):
        return all(is_permanent_reply(code) for code, _ in error.recipients.values())
    if isinstance(error, smtplib.SMTPSenderRefused | smtplib.SMTPDataError):
        return is_permanent_reply(error.smtp_code)
    if (status := _http_status(error)) >= 400:
        return status < 500 and status not in _HTTP_TEMPORARY
    if isinstance(error, OSError):  # An invalid certificate is a ValueError too.
        return False
    # Backends raise these for an invalid address, or for an option that they lack.
    return isinstance(error, ValueError | TypeError)


def _http_status(error: object) -> int:
    status = getattr(error, "status_code", None)
    status = status or getattr(getattr(error, "response", None), "status_code", None)
    return status if isinstance(status, int) else 0


def describe(error: Exception, message: Any) -> str:
    """Describe an error without the private parts of a mail.

    Only an error of SMTP, the network or a provider shows its text. Any other can quote a password.
    """
    name = type(error).__name__
    if _comes_from_outside(error):
        return f"{name}: {_reply(error, message)}"
    if cause := next(filter(_comes_from_outside, causes(error)), None):
        return f"{name}, caused by {type(cause).__name__}: {_reply(cause, message)}"
    frame = traceback.extract_tb(error.__traceback__)[-1]
    hint = "; an address or an option may be invalid" if isinstance(error, ValueError) else ""
    return f"{name} in {frame.filename}, line {frame.lineno}{hint}"


def _comes_from_outside(error: BaseException) -> bool:
    # The errors of smtplib, ssl and requests are all OSErrors.
    return isinstance(error, OSError) or getattr(error, "response", None) is not None


def _reply(error: BaseException, message: Any) -> str:
    if isinstance(error, smtplib.SMTPRecipientsRefused):
        return "; ".join(
            f"{printable(address)}: {code} {redact(text, message)}"
            for address, (code, text) in error.recipients.items()
        )
    if isinstance(error, smtplib.SMTPResponseException):
        sender = f"{printable(error.sender)}: " if hasattr(error, "sender") else ""
        return f"{sender}{error.smtp_code} {redact(error.smtp_error, message)}"
    if status := _http_status(error):
        return f"HTTP status {status}: {redact(_text_of(error), message)}"
    return redact(_text_of(error), message)


def _text_of(error: Any) -> str:
    """Return an error's text with the body of its response, which often has the only explanation."""
    text = ""
    with contextlib.suppress(Exception):  # It may have no response, no body or a broken __str__.
        text = str(error)
        if "".join(error.response.text.split()) not in "".join(text.split()):
            text += f" {error.response.text}"
    return text
