"""Writes an activity as an iCalendar file. Import it on first use, because icalendar is optional."""

from datetime import UTC, datetime, timedelta
from typing import Final
from uuid import NAMESPACE_URL, uuid5

from icalendar import Alarm, Calendar, Event, vText

from fencepost.campus.domain.activities import Activity

_ALARM_OFFSET: Final = timedelta(hours=-1)


class _Text(vText):
    r"""Text that keeps a typed ``\N``, which ``vText`` turns into a line break."""

    def to_ical(self) -> bytes:
        return rb"\\".join(vText(part).to_ical() for part in self.split("\\"))


def write(activity: Activity, url: str) -> bytes:
    """Return a calendar with one event, in UTC. ``url`` is the address of the activity's page."""
    now = datetime.now(UTC)
    created = activity.created_at
    event = Event()
    # The UID omits the URL, because campus can have several host names.
    event.add("uid", str(uuid5(NAMESPACE_URL, f"campus:{activity.id}:{created.timestamp()}")))
    # Campus does not count edits. The age in seconds makes a later file replace an earlier one.
    event.add("sequence", max(int((now - created).total_seconds()), 0))
    event.add("dtstamp", now)
    event.add("dtstart", activity.starts_at.astimezone(UTC))
    if activity.ends_at:
        event.add("dtend", activity.ends_at.astimezone(UTC))
    event.add("summary", _Text(activity.title))
    event.add("location", _Text(activity.place))
    if activity.description:
        event.add("description", _Text(activity.description))
    event.add("url", url)
    alarm = Alarm()
    alarm.add("action", "DISPLAY")
    alarm.add("description", _Text(activity.title))
    alarm.add("trigger", _ALARM_OFFSET)
    event.add_component(alarm)
    calendar = Calendar(prodid="-//fencepost//campus//EN", version="2.0")
    calendar.add_component(event)
    return bytes(calendar.to_ical())
