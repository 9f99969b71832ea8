"""Input validation. Invalid input raises a 422 problem that names every invalid field."""

import contextlib
import re
import unicodedata
from collections.abc import Awaitable, Callable, Mapping
from datetime import UTC, datetime
from functools import cache
from typing import Any, Final, cast
from unicodedata import bidirectional
from urllib.parse import parse_qsl
from zoneinfo import ZoneInfo, available_timezones

import msgspec
from starlette.requests import Request

from fencepost._core.keys import bounded
from fencepost.campus.domain.activities import END_TOO_EARLY, ID_MAX, TIME_LIMIT, NewActivity
from fencepost.campus.domain.detail_tables import DESCRIPTION_MAX
from fencepost.campus.domain.seats import ReminderRule
from fencepost.campus.domain.tables import TEXT_MAX, USER_MAX, ZONE_MAX
from fencepost.campus.problems import Problem, from_database, invalid
from fencepost.errors import Refused
from fencepost.jobs.cron.expression import zone_of
from fencepost.likes import DURABILITIES, Durability

CAPACITY_MAX = 100_000
DAYS_MAX = 30
LIMIT_MAX = 100
LIMIT_DEFAULT = 20
SKIPPED_TIME = "that time does not exist, because the clocks change; choose another one"
_FIRST = datetime(2000, 1, 1, tzinfo=UTC)
REQUIRED_FIELDS = ("title", "place", "starts_at", "capacity")
FIELDS = (*REQUIRED_FIELDS, "description", "ends_at")
_TIME_OF_DAY = re.compile(r"(?:[01][0-9]|2[0-3]):[0-5][0-9]")
_DIGITS = re.compile(r"[0-9]{1,19}")
_PLAIN_NAME = re.compile(rf"\w[\w.@+-]{{0,{USER_MAX - 1}}}", re.ASCII)  # Passes every other check.
# Unassigned code points are allowed, because emoji newer than Python's tables count as such.
_FORBIDDEN_CATEGORIES = {"Cc", "Cs", "Zl", "Zp"}
_OVERRIDES = frozenset("\u202a\u202b\u202c\u202d\u202e\u2066\u2067\u2068\u2069")

_LEFT_TO_RIGHT: Final = "\u200e"
_RIGHT_TO_LEFT: Final = "\u200f"
_CONTROLS: Final = "\u202a-\u202e\u2066-\u2069"
_CONTROL: Final = re.compile(f"[{_CONTROLS}]")
_NUMBER: Final = re.compile(rf"[\u202a\u202d\u2066\u2068]( *[+(\d][^{_CONTROLS}\n]*)")
_SEPARATOR: Final = re.compile(r"\D+")


class InvalidValue(ValueError):
    """An invalid field value. The message states the requirement."""


def path_id(request: Request) -> int:
    """Return the activity id in the request's path."""
    return number(request.path_params["id"], "id")


def path_user(request: Request) -> str:
    """Return the user name in the request's path."""
    return user_name(request.path_params["user"])


def page_limit(request: Request) -> int:
    """Return the requested page size."""
    limit = query_value(request, "limit")
    return LIMIT_DEFAULT if limit is None else number(limit, "limit", LIMIT_MAX)


def query_value(request: Request, name: str) -> str | None:
    """Return one query parameter, without the cost of building ``request.query_params``."""
    query: bytes = request.scope["query_string"]
    if not query:
        return None
    return dict(parse_qsl(query.decode("latin-1"), keep_blank_values=True)).get(name)


async def read_json(request: Request) -> dict[str, Any]:
    """Return the request's body as a JSON object.

    Raises:
        Problem: The body is not JSON (400), has another content type (415) or is no object (422).
    """
    kind = request.headers.get("content-type", "").partition(";")[0].strip().lower()
    if kind != "application/json":
        accept = "Accept-Patch" if request.method == "PATCH" else "Accept-Post"
        raise Problem(
            "unsupported-media-type",
            f"The content type is {kind[:100] or 'missing'}; send application/json.",
            headers={accept: "application/json"},
        )
    try:
        body = msgspec.json.decode(await request.body())
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise Problem("bad-request", f"The body is not JSON: {error}.") from error
    if not isinstance(body, dict):
        raise invalid({"body": "must be a JSON object"})
    return body


def new_activity(body: Mapping[str, Any]) -> NewActivity:
    """Validate all fields of an activity."""
    return NewActivity(**replacement(body))


def replacement(body: Mapping[str, Any]) -> dict[str, Any]:
    """Validate an update of all required fields. The optional ones may be absent."""
    missing = {name: "is missing" for name in REQUIRED_FIELDS if name not in body}
    return _validate(body, missing)


def changes(body: Mapping[str, Any]) -> dict[str, Any]:
    """Validate a partial update, which must contain at least one field."""
    errors = {} if body else {"body": f"must contain at least one of {', '.join(FIELDS)}"}
    return _validate(body, errors)


def _validate(body: Mapping[str, Any], errors: dict[str, str]) -> dict[str, Any]:
    checks: dict[str, Callable[[object], object]] = {
        "title": text,
        "place": text,
        "starts_at": instant,
        "capacity": capacity,
        "description": description,
        "ends_at": lambda value: None if value is None else instant(value),
    }
    values: dict[str, Any] = {}
    for name, value in body.items():
        if name not in checks:
            errors[_printable_name(name)] = f"is not a known field; use {', '.join(FIELDS)}"
            continue
        if name in REQUIRED_FIELDS and isinstance(value, str) and not value.strip():
            errors[name] = "must not be empty"
            continue
        try:
            values[name] = checks[name](value)
        except InvalidValue as error:
            errors[name] = str(error)
    if values.get("ends_at") and "starts_at" in values and values["ends_at"] <= values["starts_at"]:
        errors["ends_at"] = END_TOO_EARLY
    if errors:
        raise invalid(errors)
    return values


def reminder_rule(body: Mapping[str, Any]) -> ReminderRule:
    """Validate the fields of a reminder."""
    errors = {
        _printable_name(name): "is not a known field"
        for name in body
        if name not in ("zone", "days", "at")
    }
    zone, days, at = body.get("zone", ""), body.get("days", ""), body.get("at", "")
    if not (found := named_zone(zone if isinstance(zone, str) and len(zone) <= ZONE_MAX else "")):
        errors["zone"] = "must be a name from the tz database, such as Europe/Berlin"
    if type(days) is not int or not 0 <= days <= DAYS_MAX:
        errors["days"] = f"must be an integer from 0 to {DAYS_MAX}"
    if not isinstance(at, str) or not _TIME_OF_DAY.fullmatch(at):
        errors["at"] = "must be a time of day, such as 18:00"
    if errors:
        raise invalid(errors)
    return ReminderRule(str(found), days, at)


def named_zone(name: str) -> ZoneInfo | None:
    """Return the time zone with this name in any letter case, or None."""
    with contextlib.suppress(Refused):
        return zone_of(name)
    correct = _zone_names().get(name.strip().lower().replace(" ", "_")) if name else None
    return ZoneInfo(correct) if correct else None


@cache
def _zone_names() -> dict[str, str]:
    return {name.lower(): name for name in available_timezones()}


def text(value: object) -> str:
    """Validate and trim one line of visible text."""
    if not isinstance(value, str):
        raise InvalidValue("must be a string")
    line = value.strip()
    if len(line) > TEXT_MAX:
        raise InvalidValue(f"must have at most {TEXT_MAX} characters, got {len(line)}")
    if forbidden := _forbidden(line):
        raise InvalidValue(f"must not contain the character {forbidden}")
    if not _visible(line):
        raise InvalidValue("must contain a visible character")
    return line


def description(value: object) -> str:
    """Validate and trim plain text, which may be empty or have several lines."""
    if not isinstance(value, str):
        raise InvalidValue("must be a string")
    lines = value.strip().replace("\t", " ").splitlines()
    joined = "\n".join(lines)
    if len(joined) > DESCRIPTION_MAX:
        raise InvalidValue(f"must have at most {DESCRIPTION_MAX} characters, got {len(joined)}")
    if forbidden := _forbidden("".join(lines)):
        raise InvalidValue(f"must not contain the character {forbidden}")
    return joined


def optional_text(fields: Mapping[str, str], name: str) -> str:
    """Return a form or query field as words separated by single spaces. It may be absent."""
    words = " ".join(without_controls(fields.get(name, "")).split())
    try:
        return text(words) if words else ""
    except InvalidValue as error:
        raise invalid({name: str(error)}) from error


def instant(value: object) -> datetime:
    """Parse an ISO 8601 time that includes its UTC offset."""
    example = "such as 2026-03-01T18:30:00+01:00"
    if not isinstance(value, str):
        raise InvalidValue(f"must be an ISO 8601 time, {example}")
    try:
        moment = datetime.fromisoformat(value)
    except ValueError as error:
        raise InvalidValue(f"must be an ISO 8601 time, {example}") from error
    if moment.tzinfo is None:
        raise InvalidValue(f"must include a UTC offset, {example}")
    if not _FIRST <= moment < TIME_LIMIT:
        raise InvalidValue(f"must be in the years {_FIRST.year} to {TIME_LIMIT.year - 1}, in UTC")
    return moment.astimezone(UTC).replace(microsecond=0)


def capacity(value: object) -> int:
    """Validate a number of seats."""
    if not isinstance(value, int) or isinstance(value, bool) or not 1 <= value <= CAPACITY_MAX:
        raise InvalidValue(f"must be an integer from 1 to {CAPACITY_MAX}")
    return value


def number(value: str, name: str, maximum: int = ID_MAX) -> int:
    """Parse an integer from 1 to ``maximum`` in a URL."""
    if not _DIGITS.fullmatch(value) or not 1 <= int(value) <= maximum:
        raise invalid({name: f"must be an integer from 1 to {maximum}"})
    return int(value)


def user_name(value: object, name: str = "user") -> str:
    """Validate a user name. It must be visible, in NFC, and usable as a URL path segment."""
    if isinstance(value, str) and _PLAIN_NAME.fullmatch(value):
        return value
    if not isinstance(value, str) or not 1 <= len(value) <= USER_MAX:
        raise invalid({name: f"must have 1 to {USER_MAX} characters"})
    if value != value.strip():
        raise invalid({name: "must not begin or end with a space"})
    if (forbidden := _forbidden(value)) or "\ufffd" in value:
        raise invalid({name: f"must not contain the character {forbidden or 'U+FFFD'}"})
    if "/" in value or value in (".", ".."):
        raise invalid({name: "must not contain a slash, or be '.' or '..'"})
    if not _visible(value):
        raise invalid({name: "must contain a visible character"})
    if not unicodedata.is_normalized("NFC", value):
        raise invalid({name: "must be in Unicode's composed form (NFC)"})
    try:
        bounded(value)
    except Refused as error:
        raise invalid({name: "is too long when encoded as UTF-8"}) from error
    return value


def durability(value: str | None) -> Durability | None:
    """Validate the ``durability`` parameter of a like, which may be absent."""
    if value is not None and value not in DURABILITIES:
        raise invalid({"durability": f"must be one of {', '.join(DURABILITIES)}"})
    return cast("Durability | None", value)


async def at_cursor[T](page: Awaitable[T]) -> T:
    """Await a page of likes, and report a rejected cursor as an invalid ``after`` field."""
    try:
        return await page
    except Refused as error:
        if from_database(error):
            raise
        raise invalid({"after": "must be the 'next' value of the previous page"}) from error


def _forbidden(value: str) -> str:
    """Return the first control, bidirectional override or noncharacter as U+XXXX, if any."""
    if value.isprintable():
        return ""
    for char in value:
        noncharacter = ord(char) & 0xFFFE == 0xFFFE or "\ufdd0" <= char <= "\ufdef"
        if (
            noncharacter
            or char in _OVERRIDES
            or unicodedata.category(char) in _FORBIDDEN_CATEGORIES
        ):
            return f"U+{ord(char):04X}"
    return ""


def _visible(value: str) -> bool:
    return any(unicodedata.category(char) not in ("Cf", "Zs", "Mn", "Me") for char in value)


def _printable_name(name: str) -> str:
    return "".join(char if not _forbidden(char) else "\ufffd" for char in name[:40]) or "(no name)"


# -- The invisible direction controls around pasted text.
#
# Validation rejects these controls, because they can disguise text, but an author can neither see nor
# find them. Around a phone number they have a purpose: without them, right-to-left text shows the
# number's groups in reverse order. There they are replaced with harmless direction marks.


def without_controls(text: str) -> str:
    """Remove the controls from text that is not published, such as a search."""
    return _CONTROL.sub("", text)


def for_display(text: str) -> str:
    """Remove the controls, and keep each number that they enclosed in its order."""
    plain = without_controls(text)
    if plain == text or {"R", "AL", "AN"}.isdisjoint(map(bidirectional, plain)):
        return plain
    marked = without_controls(_NUMBER.sub(_mark_number, text))
    # A page takes a text's direction from its first letter, and a mark counts as one.
    if _starts_right_to_left(plain) and not _starts_right_to_left(marked):
        return _RIGHT_TO_LEFT + marked
    return marked


def _mark_number(match: re.Match[str]) -> str:
    number = match[1]
    if "AN" in map(bidirectional, number):  # Arabic digits reverse what stands between them.
        number = _SEPARATOR.sub(rf"{_LEFT_TO_RIGHT}\g<0>{_LEFT_TO_RIGHT}", number)
    return _LEFT_TO_RIGHT + number.removeprefix(_LEFT_TO_RIGHT)


def _starts_right_to_left(text: str) -> bool:
    directions = (kind for kind in map(bidirectional, text) if kind in ("L", "R", "AL"))
    return next(directions, "L") != "L"
