"""Error responses in the ``application/problem+json`` format of RFC 9457.

``KINDS`` lists every problem type, and ``/problems/<slug>`` explains each one. No response contains
a stack trace: an unexpected error is logged under an id, which the response includes.
"""

import math
import secrets
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from sqlalchemy.exc import SQLAlchemyError
from starlette.exceptions import HTTPException
from starlette.responses import JSONResponse

from fencepost import errors
from fencepost._core.iterables import causes
from fencepost._core.outage import RefusedAsUnsafe
from fencepost.campus.logs import first_line, log


@dataclass(frozen=True)
class Kind:
    """A problem type: its HTTP status, its title, and advice for the client."""

    status: int
    title: str
    remedy: str


KINDS: Final = {
    "bad-request": Kind(400, "Malformed request", "Nothing was changed. Correct the request."),
    "host-refused": Kind(
        400, "Unknown host name", "Use a host name that campus is set up to serve."
    ),
    "unauthorized": Kind(
        401, "Authentication required", "Sign in, or send the token as Authorization: Bearer."
    ),
    "forbidden": Kind(403, "Forbidden", "Reload the page and check how you are signed in."),
    "not-found": Kind(404, "Not found", "Check the address. The item may have been deleted."),
    "method-not-allowed": Kind(405, "Method not allowed", "Use a method from the Allow header."),
    "begun": Kind(409, "The activity has started", "Nothing was changed. Choose an upcoming one."),
    "full": Kind(409, "No seat is free", "Try again later. Unconfirmed seats are released."),
    "hold-over": Kind(409, "The hold has expired", "Hold another seat if one is free."),
    "body-too-large": Kind(413, "Request too large", "Nothing was changed. Send a smaller body."),
    "unsupported-media-type": Kind(
        415, "Unsupported content type", "Send the content type named in the response."
    ),
    "invalid-input": Kind(422, "Invalid input", "Nothing was changed. Correct the listed fields."),
    "too-many-attempts": Kind(429, "Too many failed attempts", "Wait a minute, then try again."),
    "internal": Kind(500, "Internal error", "Try again later. The server log has the details."),
    "unavailable": Kind(
        503, "The cache server is unavailable", "Nothing was changed. Try again in a moment."
    ),
    "outcome-unknown": Kind(
        503,
        "The change may or may not have been saved",
        "It is safe to repeat the request, except that creating an activity through the API again"
        " may add a duplicate.",
    ),
    "overloaded": Kind(
        503, "Too busy", "Nothing was changed. Try again after Retry-After seconds."
    ),
    "provider-unavailable": Kind(503, "The sign-in provider is unavailable", "Try again later."),
    "database-unavailable": Kind(503, "The database is unavailable", "Try again in a moment."),
}
# Starlette's own errors get the first type with their status.
_BY_STATUS: Final = {kind.status: slug for slug, kind in reversed(KINDS.items())}


@dataclass
class Problem(Exception):
    """An expected failure of a request.

    Args:
        slug: A key of ``KINDS``.
        detail: A human-readable description of this occurrence.
        headers: Additional response headers.
        extra: Additional JSON members, such as ``errors``.
        advice: Replaces the remedy of the problem type.
    """

    slug: str
    detail: str
    headers: Mapping[str, str] = field(default_factory=dict)
    extra: Mapping[str, Any] = field(default_factory=dict)
    advice: str = ""

    @property
    def kind(self) -> Kind:
        return KINDS[self.slug]

    @property
    def status(self) -> int:
        return self.kind.status

    @property
    def remedy(self) -> str:
        return self.advice or self.kind.remedy

    def by_field(self) -> dict[str, str]:
        """Return a validation problem's messages by field name."""
        return {error["field"]: error["message"] for error in self.extra.get("errors", ())}

    def response(self) -> JSONResponse:
        body = {
            "type": f"/problems/{self.slug}",
            "title": self.kind.title,
            "status": self.status,
            "detail": self.detail,
            "remedy": self.remedy,
            **self.extra,
        }
        return JSONResponse(body, self.status, self.headers, "application/problem+json")


def invalid(messages: Mapping[str, str]) -> Problem:
    """Return a 422 problem with one message per invalid field."""
    return Problem(
        "invalid-input",
        " ".join(f"{name}: {message}." for name, message in messages.items()),
        extra={"errors": [{"field": name, "message": text} for name, text in messages.items()]},
    )


def not_durable(durability: str, error: errors.FencepostError) -> Problem:
    """Return the problem for a like whose durability is unsupported or unconfirmed."""
    # The error may name addresses and tables, so only the log gets it.
    log.warning("a like is not %s: %s", durability, error)
    if isinstance(error, errors.Refused):
        backend = "database" if durability == "committed" else "cache server"
        return invalid(
            {"durability": f"{durability} was rejected by the {backend}; see the server log"}
        )
    return retry_later(
        "outcome-unknown", f"The change may have been applied, but is not known to be {durability}."
    )


def unchanged(error: errors.FencepostError) -> Problem:
    """Return the problem for an edit that was not made because the cache is unreachable."""
    log.warning("an activity was not changed: %s", error)
    return retry_later("unavailable", "Activities can be read, but not changed right now.")


def not_erased(error: Exception) -> Problem:
    """Return the problem for an erasure that failed after any number of its steps."""
    log.warning("an erasure is incomplete: %r", first_line(error))
    problem = retry_later("outcome-unknown", "Some of the user's data may remain.")
    problem.advice = "Repeat the request until it returns 204. The server log has the cause."
    return problem


def from_database(error: BaseException) -> bool:
    """Return whether an error originates in SQL. The library wraps such errors in its own types."""
    return any(isinstance(cause, SQLAlchemyError) for cause in causes(error))


def to_problem(error: BaseException) -> Problem:
    """Convert any error to a problem, and log those that the client did not cause."""
    match error:
        case Problem():
            return error
        case HTTPException():
            return _from_http(error)
        case errors.UnknownItem():
            return Problem("not-found", "There is no such activity.")
        case errors.OutcomeUnknown():
            return retry_later(
                "outcome-unknown", "A reply from the cache server or the database was lost."
            )
        case _ if from_database(error):
            log.warning("the database failed: %r", first_line(error))
            return retry_later("database-unavailable", "The request could not be completed.")
        case errors.ConfigMismatch() | RefusedAsUnsafe():
            # The error names databases and servers, so only the log gets it.
            log.warning("this process or its server needs other settings: %s", error)
            return retry_later("unavailable", "Likes can't be read or changed right now.")
        case errors.Refused():
            return Problem("invalid-input", f"{error}.")
        case errors.Overloaded():
            return retry_later("overloaded", "A capacity limit was reached.", error.retry_after)
        case errors.WaitTimeout():
            return retry_later("overloaded", "The database is responding slowly.")
        case errors.FencepostError():
            # The error may name addresses, so only the log gets it.
            log.warning("Redis failed: %s", error)
            return retry_later("unavailable", "The request could not be completed.")
        case _:
            error_id = secrets.token_hex(4)
            log.error("unexpected error %s", error_id, exc_info=error)
            return Problem(
                "internal",
                f"An unexpected error, in the log as {error_id}.",
                extra={"id": error_id},
            )


def _from_http(error: HTTPException) -> Problem:
    slug = _BY_STATUS.get(error.status_code, "bad-request")
    headers = dict(error.headers or {})
    match slug:
        case "not-found":
            detail = "There is nothing at this address."
        case "method-not-allowed":
            detail = f"This address accepts {headers.get('Allow', 'other methods')}."
        case _:
            detail = error.detail
    return Problem(slug, detail, headers=headers)


def retry_later(slug: str, detail: str, seconds: float = 1.0) -> Problem:
    """Return a problem with a ``Retry-After`` header."""
    after = max(1, math.ceil(seconds))
    return Problem(slug, detail, headers={"Retry-After": str(after)}, extra={"retry_after": after})
