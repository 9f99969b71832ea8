"""The JSON bodies of the API. Class names and docstrings appear in the OpenAPI document.

Handlers return the response types. The request types only document the API, because
``web.forms`` validates requests and reports all invalid fields at once.
"""

from datetime import datetime
from typing import Annotated, Literal

from msgspec import UNSET, Meta, Struct, UnsetType

from fencepost.campus.domain.activities import ID_MAX
from fencepost.campus.domain.detail_tables import DESCRIPTION_MAX
from fencepost.campus.domain.tables import TEXT_MAX, USER_MAX
from fencepost.campus.problems import KINDS
from fencepost.campus.web.forms import CAPACITY_MAX, DAYS_MAX

Id = Annotated[int, Meta(ge=1, le=ID_MAX)]
Text = Annotated[str, Meta(min_length=1, max_length=TEXT_MAX)]
QuotedTitle = Annotated[
    str, Meta(max_length=TEXT_MAX, description="Empty if it was removed, or its author is blocked.")
]
Description = Annotated[str, Meta(max_length=DESCRIPTION_MAX)]
User = Annotated[str, Meta(min_length=1, max_length=USER_MAX)]
Time = Annotated[datetime, Meta(tz=True)]
End = Annotated[
    Time,
    Meta(
        description="It must be after `starts_at`, and null removes it. An update without it keeps"
        " the duration, so the end moves with the start."
    ),
]
Count = Annotated[int, Meta(ge=0)]
Cursor = Annotated[str, Meta(min_length=1)]
Capacity = Annotated[int, Meta(ge=1, le=CAPACITY_MAX)]


class Body(Struct, forbid_unknown_fields=True):
    pass


class NewActivity(Body):
    """An update without `description` keeps the current one. An empty string removes it."""

    title: Text
    place: Text
    starts_at: Time
    capacity: Capacity
    description: Description | UnsetType = UNSET
    ends_at: End | UnsetType | None = UNSET


class ActivityChange(Body):
    """At least one field is required."""

    title: Text | UnsetType = UNSET
    place: Text | UnsetType = UNSET
    starts_at: Time | UnsetType = UNSET
    capacity: Capacity | UnsetType = UNSET
    description: Description | UnsetType = UNSET
    ends_at: End | UnsetType | None = UNSET


class Activity(Body):
    """The like fields are null while likes are unavailable. `liked` is also null without a user."""

    id: Id
    title: Text
    place: Text
    starts_at: Time
    capacity: Capacity
    created_at: Time
    like_count: Count | None
    liked: bool | None
    description: Description | UnsetType = UNSET
    ends_at: Time | UnsetType = UNSET


class ActivityPage(Body):
    """`next` is null on the last page."""

    items: list[Activity]
    next: Id | None


class LikedPage(Body):
    """`next` is null on the last page."""

    items: list[Activity]
    next: Cursor | None


class Liker(Body):
    user: User


class LikerPage(Body):
    """`next` is null on the last page."""

    items: list[Liker]
    next: Cursor | None


class Like(Body):
    liked: bool
    like_count: Count
    changed: bool


class Room(Body):
    capacity: Count
    held: Count
    taken: Count
    free: Count


class Seat(Body):
    """`until` is the end of a hold, and null once the seat is confirmed."""

    state: Annotated[str, Meta(extra_json_schema={"enum": ["held", "taken"]})]
    until: Time | None


class NewReminder(Body):
    zone: Annotated[str, Meta(min_length=1, max_length=64)]
    days: Annotated[int, Meta(ge=0, le=DAYS_MAX)]
    at: Annotated[str, Meta(min_length=5, max_length=5)]


class Reminder(NewReminder):
    due: Time


class Notice(Body):
    activity: Id
    title: QuotedTitle
    starts_at: Time
    sent_at: Time


class Cancellation(Body):
    activity: Id
    title: QuotedTitle
    starts_at: Time


class Cancellations(Body):
    items: list[Cancellation]


class Notices(Body):
    items: list[Notice]


class HotItem(Body):
    """Calls per second to an activity's likes or details (`texts`), or to a page of the board."""

    what: Literal["likes", "texts", "board"]
    activity: Id | None
    reads: Count
    writes: Count
    hot_since: Time | None
    done: Annotated[str, Meta(description="`merged` if concurrent likes are batched, else empty.")]


class Hot(Body):
    items: list[HotItem]
    services: Annotated[Count, Meta(description="Processes that report counts.")]
    merges: Annotated[Count, Meta(description="Reports that this process has sent.")]
    likes_together: Annotated[Count, Meta(description="Likes that this process has batched.")]
    calls_for_them: Annotated[Count, Meta(description="Redis calls for those batches.")]


class Health(Body):
    """`leader` runs the periodic tasks, and is empty if unknown. `leads` is true in that process."""

    status: Literal["ok", "degraded"]
    database: Annotated[str, Meta(description="`ok`, or why some likes are not being saved.")]
    likes: Literal["ok"]
    leader: str
    leads: bool


class FieldError(Body):
    field: str
    message: str


class Problem(Struct):
    """An RFC 9457 problem. `type` is the URL of a page that explains it."""

    type: Annotated[str, Meta(extra_json_schema={"enum": [f"/problems/{slug}" for slug in KINDS]})]
    title: str
    status: int
    detail: str
    remedy: str
    retry_after: int | UnsetType = UNSET
    errors: list[FieldError] | UnsetType = UNSET
