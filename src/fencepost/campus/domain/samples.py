"""Sample activities for a new installation."""

from __future__ import annotations

from datetime import datetime, timedelta

from fencepost.campus.domain.activities import NewActivity

# Title, place, days from now, local (hour, minute), capacity.
_SAMPLES = [
    ("Bicycle repair, bring your own wheel", "Workshop behind the library", 20, (15, 0), 12),
    ("Debate night: should lectures start at ten?", "Assembly Hall", 18, (19, 30), 180),
    ("Swing dance for beginners", "Old gymnasium", 16, (20, 0), 60),
    ("Rust and tea: an evening of ownership", "Room 2.14, Computer Science", 14, (18, 0), 30),
    ("Life drawing with charcoal", "Studio C, School of Art", 12, (17, 30), 18),
    ("Five-a-side football, mixed teams", "Sports field east", 11, (16, 15), 40),
    ("Silent reading party", "Reading room, third floor", 9, (19, 0), 45),
    ("How to fail an exam well", "Lecture Theatre 1", 8, (12, 15), 240),
    ("Star gazing: the rings of Saturn", "Observatory roof", 6, (21, 45), 25),
    ("Dumplings from scratch", "Kitchen, Hall of Residence B", 5, (18, 30), 16),
    ("Chess evening, all strengths", "Café Turing", 3, (19, 0), 32),
    ("Open-air film: Metropolis, with live piano", "South lawn", 2, (20, 30), 400),
]


def samples(now: datetime) -> list[NewActivity]:
    """Return the sample activities, scheduled for the weeks after ``now``, in its time zone."""

    def at(days: int, hour: int, minute: int) -> datetime:
        return (now + timedelta(days=days)).replace(
            hour=hour, minute=minute, second=0, microsecond=0
        )

    return [
        NewActivity(title=title, place=place, starts_at=at(days, *clock), capacity=capacity)
        for title, place, days, clock, capacity in _SAMPLES
    ]
