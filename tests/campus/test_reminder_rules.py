"""Which requests for a reminder cause another delivery."""

from datetime import UTC, datetime, timedelta

import sqlalchemy as sa

from fencepost.campus.domain import seats
from fencepost.campus.domain.tables import activities


def test_repeated_request_does_not_deliver_a_due_reminder_again():
    now = datetime.now(UTC)
    chess = {"title": "Chess", "place": "Lawn", "capacity": 2, "created_at": now}
    engine = sa.create_engine("sqlite://")
    with engine.begin() as connection:
        for table in (activities, seats.seats, seats.reminders, seats.notices, seats.changes):
            table.create(connection)
        connection.execute(activities.insert().values(id=1, starts_at=now + timedelta(3), **chess))

        def deliveries_after_request(days_before):
            seats.set_rule(connection, 1, "ann", seats.ReminderRule("UTC", days_before, "12:00"))
            return seats.remind(connection, 1)

        assert deliveries_after_request(7) == (1, None)
        assert deliveries_after_request(7) == (0, None)
        delivered, due = deliveries_after_request(1)  # A future time arms it again.
        assert (delivered, due > now) == (0, True)
    engine.dispose()
