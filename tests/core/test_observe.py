"""Event delivery, including listeners that raise."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from fencepost.observe import Connected, Disconnected, Event, Hook

if TYPE_CHECKING:
    import pytest

CONNECTED = Connected("redis://h:1/0", "a:b", 3, False)
LOST = Disconnected("redis://h:1/0", "gone", 2)


def test_new_hook_has_no_listener() -> None:
    assert Hook().listener is None


def test_every_listener_receives_every_event_in_order() -> None:
    events: list[tuple[str, Event]] = []
    hook = Hook(lambda event: events.append(("first", event)))
    hook.listen(lambda event: events.append(("second", event)))
    for event in (CONNECTED, LOST):
        assert hook.listener is not None
        hook.listener(event)
    assert events == [
        ("first", CONNECTED), ("second", CONNECTED), ("first", LOST), ("second", LOST)
    ]  # fmt: skip


def test_failing_listener_is_logged_once_and_does_not_affect_others(
    caplog: pytest.LogCaptureFixture,
) -> None:
    events: list[Event] = []

    def broken(event: Event) -> None:
        raise LookupError("mine")

    hook = Hook(broken)
    hook.listen(events.append)
    assert hook.listener is not None
    with caplog.at_level(logging.ERROR):
        for event in (CONNECTED, CONNECTED, LOST):
            hook.listener(event)
    assert events == [CONNECTED, CONNECTED, LOST]
    assert [record.getMessage() for record in caplog.records] == [
        "a listener failed on Connected",
        "a listener failed on Disconnected",
    ]
