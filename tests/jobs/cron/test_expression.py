"""Cron expressions, checked against known daylight saving cases and a minute-by-minute model."""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta, timezone, tzinfo
from functools import lru_cache
from itertools import islice, product
from zoneinfo import ZoneInfo

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from fencepost.errors import Refused
from fencepost.jobs.cron import expression as module
from fencepost.jobs.cron.expression import Cron

MINUTE = timedelta(minutes=1)
DAY = timedelta(days=1)
NEW_YORK = "America/New_York"
LORD_HOWE = "Australia/Lord_Howe"
SAO_PAULO = "America/Sao_Paulo"
ST_JOHNS = "America/St_Johns"


def times(expression: str, tz: str, first: str, n: int) -> list[str]:
    """Return the next n runs from a local time, formatted with their UTC offset."""
    start = datetime.fromisoformat(first).replace(tzinfo=ZoneInfo(tz)) - timedelta(seconds=1)
    return [f"{at:%d %H:%M %z}" for at in Cron(expression, tz).preview(n, start)]


# -- changes of the clock, with known outcomes ------------------------------------------------------

TABLE = [
    # New York 2026: 02:00 becomes 03:00 on 8 March, 02:00 becomes 01:00 on 1 November.
    ("30 2 * * *", NEW_YORK, "2026-03-07", ["07 02:30 -0500", "08 03:00 -0400", "09 02:30 -0400"]),
    ("30 1 * * *", NEW_YORK, "2026-11-01", ["01 01:30 -0400", "02 01:30 -0500"]),
    (
        "*/30 * * * *",
        NEW_YORK,
        "2026-11-01T00:30",
        [
            *("01 00:30 -0400", "01 01:00 -0400", "01 01:30 -0400"),
            *("01 01:00 -0500", "01 01:30 -0500", "01 02:00 -0500"),
        ],
    ),
    ("*/30 * * * *", NEW_YORK, "2026-03-08T01:30", ["08 01:30 -0500", "08 03:00 -0400"]),
    # All skipped times collapse into one run, even if the moment of the change also matches.
    (
        "0,30 2,3 * * *",
        NEW_YORK,
        "2026-03-08",
        ["08 03:00 -0400", "08 03:30 -0400", "09 02:00 -0400"],
    ),
    ("0 2,3 * * *", "Europe/Minsk", "2011-03-27", ["27 03:00 +0300", "28 02:00 +0300"]),
    ("0 0 8 3 *", NEW_YORK, "2026-03-01", ["08 00:00 -0500"]),
    ("30 2 8 3 *", NEW_YORK, "2026-03-01", ["08 03:00 -0400"]),
    (
        "15 * * * *",
        NEW_YORK,
        "2026-11-01T01:00",
        ["01 01:15 -0400", "01 01:15 -0500", "01 02:15 -0500"],
    ),
    # Half an hour: 02:00 becomes 02:30 on 4 October, 02:00 becomes 01:30 on 5 April.
    ("15 2 * * *", LORD_HOWE, "2026-10-03", ["03 02:15 +1030", "04 02:30 +1100", "05 02:15 +1100"]),
    ("45 1 * * *", LORD_HOWE, "2026-04-05", ["05 01:45 +1100", "06 01:45 +1030"]),
    (
        "*/30 * * * *",
        LORD_HOWE,
        "2026-04-05T01:00",
        ["05 01:00 +1100", "05 01:30 +1100", "05 01:30 +1030", "05 02:00 +1030"],
    ),
    (
        "*/20 2 * * *",
        LORD_HOWE,
        "2026-04-05",
        ["05 02:00 +1030", "05 02:20 +1030", "05 02:40 +1030"],
    ),
    # Midnight itself is skipped on 15 October 2017, and repeated on 18 February 2018.
    ("0 0 * * *", SAO_PAULO, "2017-10-14", ["14 00:00 -0300", "15 01:00 -0200", "16 00:00 -0200"]),
    ("*/30 * 15 10 *", SAO_PAULO, "2017-10-14", ["15 01:00 -0200", "15 01:30 -0200"]),
    ("*/30 0 15 10 *", SAO_PAULO, "2017-10-14", []),  # elapsed time: there was no such hour
    ("30 23 * * *", SAO_PAULO, "2018-02-17", ["17 23:30 -0200", "18 23:30 -0300"]),
    ("0 23-23/1 17 2 *", SAO_PAULO, "2018-02-17", ["17 23:00 -0200"]),
    # 00:01 becomes 23:01 of the day before: two dates come one after the other, twice.
    (
        "*/30 * * * *",
        ST_JOHNS,
        "2010-11-06T23:30",
        ["06 23:30 -0230", "07 00:00 -0230", "06 23:30 -0330", "07 00:00 -0330"],
    ),
    ("0 0 * * *", ST_JOHNS, "2010-11-06T12:00", ["07 00:00 -0230", "08 00:00 -0330"]),
    # London: 01:00 becomes 02:00 on 29 March, 02:00 becomes 01:00 on 25 October.
    (
        "30 1 * * *",
        "Europe/London",
        "2026-03-28",
        ["28 01:30 +0000", "29 02:00 +0100", "30 01:30 +0100"],
    ),
    ("30 1 * * SUN", "Europe/London", "2026-10-24", ["25 01:30 +0100"]),
    # A skipped day (30 December 2011) has no runs, and a repeated day has its runs twice.
    ("0 12 * * *", "Pacific/Apia", "2011-12-29", ["29 12:00 -1000", "31 12:00 +1400"]),
    ("0 2 * * *", "Asia/Kathmandu", "2026-03-08", ["08 02:00 +0545", "09 02:00 +0545"]),
    ("30 2 * * *", "UTC", "2026-03-08", ["08 02:30 +0000", "09 02:30 +0000"]),
]


@pytest.mark.parametrize(("expression", "tz", "first", "expected"), TABLE)
def test_daylight_saving_transitions(
    expression: str, tz: str, first: str, expected: list[str]
) -> None:
    if expected:
        assert times(expression, tz, first, len(expected)) == expected
    else:
        year = int(first[:4])
        assert next(Cron(expression, tz).after(datetime(year, 10, 1, tzinfo=UTC))).year > year


@pytest.mark.parametrize("tz", [NEW_YORK, LORD_HOWE, SAO_PAULO, ST_JOHNS, "Antarctica/Troll"])
@pytest.mark.parametrize("expression", ["30 0 * * *", "30 1 * * *", "30 2 * * *"])
def test_fixed_time_runs_once_on_every_date(tz: str, expression: str) -> None:
    first, last = date(2005, 1, 1), date(2011, 12, 31)
    found = Cron(expression, tz).between(
        *(datetime(day.year, day.month, day.day, 12, tzinfo=UTC) for day in (first, last))
    )
    dates = [at.astimezone(ZoneInfo(tz)).date() for at in found]
    assert dates == [first + n * DAY for n in range(1, (last - first).days + 1)]


# -- Comparison with a minute-by-minute model

# Windows with a change in the middle: New York's two, half an hour, midnight, two dates at once, two
# hours (Troll), negative summer time (Dublin), Ramadan (Casablanca), three hours (Casey), a day (Apia).
WINDOWS = [
    *((NEW_YORK, date(2026, 3, 8)), (NEW_YORK, date(2026, 11, 1))),
    *((LORD_HOWE, date(2026, 4, 5)), (LORD_HOWE, date(2026, 10, 4))),
    *((SAO_PAULO, date(2017, 10, 15)), (SAO_PAULO, date(2018, 2, 18))),
    *((ST_JOHNS, date(2010, 11, 7)), (ST_JOHNS, date(2011, 3, 13))),
    *(("Antarctica/Troll", date(2026, 3, 29)), ("Antarctica/Troll", date(2026, 10, 25))),
    *(("Europe/Dublin", date(2026, 3, 29)), ("Africa/Casablanca", date(2026, 3, 22))),
    *(("Antarctica/Casey", date(2020, 10, 4)), ("Antarctica/Casey", date(2021, 3, 14))),
    *(("Pacific/Apia", date(2011, 12, 30)), ("Pacific/Kwajalein", date(1993, 8, 21))),
    ("UTC", date(2024, 2, 29)),
]


@lru_cache
def clock(tz: str, middle: date) -> list[tuple[datetime, datetime]]:
    """Every minute of five days around a change: UTC, and what the clock shows."""
    zone, start = ZoneInfo(tz), datetime(middle.year, middle.month, middle.day) - 2 * DAY
    moments = (start + n * MINUTE for n in range(5 * 24 * 60))
    return [(at, at.replace(tzinfo=UTC).astimezone(zone).replace(tzinfo=None)) for at in moments]


def step(
    matches: Callable[[datetime], bool], fixed: bool, minutes: list[tuple[datetime, datetime]]
) -> list[datetime]:
    """Model Debian's cron, which wakes once per minute and runs fixed times on a virtual clock."""
    found, virtual = [], minutes[0][1] - MINUTE
    before = virtual
    for at, local in minutes:
        if abs(local - before - MINUTE) >= DAY:
            virtual = local - MINUTE  # another date: the virtual clock is set, not caught up
        before = local
        if not fixed:
            due = matches(local)
        else:
            due = False
            while virtual < local:
                virtual += MINUTE
                due |= matches(virtual)
        if due:
            found.append(at)
    return found


@dataclass(frozen=True)
class Sample:
    """An expression with its meaning, generated independently of the parser."""

    text: str
    minutes: frozenset[int]
    hours: frozenset[int]
    days: frozenset[int]
    months: frozenset[int]
    weekdays: frozenset[int]
    both: bool
    fixed: bool

    def matches(self, local: datetime) -> bool:
        of_month, of_week = local.day in self.days, local.isoweekday() % 7 in self.weekdays
        days = (of_month and of_week) if self.both else (of_month or of_week)
        return (
            days
            and local.minute in self.minutes
            and local.hour in self.hours
            and local.month in self.months
        )


def items(low: int, high: int) -> st.SearchStrategy[tuple[str, frozenset[int]]]:
    """A field's text and the numbers that it means."""
    number = st.integers(low, high)
    single = number.map(lambda n: (str(n), {n}))
    span = st.tuples(number, number, st.integers(1, high)).map(
        lambda t: (
            f"{min(t[:2])}-{max(t[:2])}/{t[2]}",
            set(range(min(t[:2]), max(t[:2]) + 1, t[2])),
        )
    )
    listed = st.lists(single | span, min_size=1, max_size=3).map(
        lambda parts: (",".join(t for t, _ in parts), frozenset().union(*(v for _, v in parts)))
    )
    star = st.integers(1, high).map(
        lambda n: ("*" if n == 1 else f"*/{n}", frozenset(range(low, high + 1, n)))
    )
    return listed | star


@st.composite
def samples(draw: st.DrawFn) -> Sample:
    all_ = st.just
    minute, hour = draw(items(0, 59)), draw(items(0, 23))
    day = draw(all_(("*", frozenset(range(1, 32)))) | items(1, 31))
    month = draw(all_(("*", frozenset(range(1, 13)))) | items(1, 12))
    week = draw(all_(("*", frozenset(range(8)))) | items(0, 7))
    parts = (minute[0], hour[0], day[0], month[0], week[0])
    return Sample(
        " ".join(parts),
        *(minute[1], hour[1], day[1], month[1]),
        frozenset(weekday % 7 for weekday in week[1]),
        both=day[0].startswith("*") or week[0].startswith("*"),
        fixed=not (minute[0].startswith("*") or hour[0].startswith("*")),
    )


def found_in(cron: Cron, minutes: list[tuple[datetime, datetime]]) -> list[datetime]:
    first, last = (at.replace(tzinfo=UTC) for at in (minutes[0][0] - MINUTE, minutes[-1][0]))
    return [at.replace(tzinfo=None) for at in cron.between(first, last)]


@given(samples(), st.sampled_from(WINDOWS))
@settings(deadline=None, max_examples=60)
def test_agrees_with_the_model(sample: Sample, window: tuple[str, date]) -> None:
    try:
        cron = Cron(sample.text, window[0])
    except Refused as error:
        # No month has this day, so the model must find no run either.
        assert re.search("never matches|bad day-of-month", str(error))  # noqa: PT017  # Parsing may also succeed.
        return
    minutes = clock(*window)
    assert found_in(cron, minutes) == step(sample.matches, sample.fixed, minutes)


def test_model_detects_an_unnoticed_change(monkeypatch: pytest.MonkeyPatch) -> None:
    def differs_from_model() -> bool:
        expressions = ("30 2 * * *", "30 1 * * *")
        return any(
            found_in(Cron(text, tz), clock(tz, day))
            != step(
                lambda at, text=text: f"{at.minute} {at.hour}" == text[:4], True, clock(tz, day)
            )
            for text in expressions
            for tz, day in WINDOWS
        )

    assert not differs_from_model()
    monkeypatch.setattr(Cron, "_jump", lambda *_: timedelta())
    assert differs_from_model()


# -- days -------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("expression", "expected"),
    [
        ("0 0 29 2 *", ["2028-02-29", "2032-02-29", "2036-02-29"]),
        ("0 0 L * *", ["2026-01-31", "2026-02-28", "2026-03-31"]),
        ("0 0 LW * *", ["2026-01-30", "2026-02-27", "2026-03-31"]),
        ("0 0 1,L * *", ["2026-01-01", "2026-01-31", "2026-02-01"]),
        ("0 0 * * FRI#2", ["2026-01-09", "2026-02-13", "2026-03-13"]),
        ("0 0 * * friL", ["2026-01-30", "2026-02-27", "2026-03-27"]),
        ("0 0 * * 5#5", ["2026-01-30", "2026-05-29", "2026-07-31"]),
        ("0 0 13 * FRI", ["2026-01-02", "2026-01-09", "2026-01-13"]),  # Either field.
        ("0 0 */13 * FRI", ["2026-02-27", "2026-03-27", "2026-05-01"]),  # Both fields.
        ("0 0 * jan-mar sat-sun", ["2026-01-03", "2026-01-04", "2026-01-10"]),
        ("0 0 * * 1/2", ["2026-01-02", "2026-01-05", "2026-01-07"]),  # It does not reach Sunday.
        ("0 0 * * 7/2", ["2026-01-04", "2026-01-11", "2026-01-18"]),
        ("0 0 * * FRI-SUN/2", ["2026-01-02", "2026-01-04", "2026-01-09"]),
        ("0 0 * * SUN-SUN", ["2026-01-04", "2026-01-11", "2026-01-18"]),
        ("0 0 1 JUL/2 *", ["2026-07-01", "2026-09-01", "2026-11-01"]),
        ("0 0 * * 7", ["2026-01-04", "2026-01-11", "2026-01-18"]),
        ("@weekly", ["2026-01-04", "2026-01-11", "2026-01-18"]),
        ("@yearly", ["2026-01-01", "2027-01-01", "2028-01-01"]),
    ],
)
def test_day_fields_select_the_expected_dates(expression: str, expected: list[str]) -> None:
    start = datetime(2025, 12, 31, 23, 59, tzinfo=UTC)
    assert [f"{at:%Y-%m-%d}" for at in Cron(expression).preview(3, start)] == expected


def test_runs_are_strictly_after_the_start() -> None:
    cron = Cron("0 * * * *", NEW_YORK)
    at = datetime(2026, 11, 1, 5, tzinfo=UTC)
    assert [run.hour for run in islice(cron.after(at), 3)] == [6, 7, 8]
    assert next(cron.after(at - timedelta(microseconds=1))) == at
    assert cron.preview(0, at) == []
    one_by_one, moment = [], at
    for _ in range(200):
        moment = next(cron.after(moment))
        one_by_one.append(moment)
    assert one_by_one == list(islice(cron.after(at), 200))


def test_bounds_in_a_repeated_hour() -> None:
    cron = Cron("*/30 * * * *", NEW_YORK)
    first, second = (
        datetime(2026, 11, 1, 1, 30, fold=fold, tzinfo=ZoneInfo(NEW_YORK)) for fold in (0, 1)
    )
    assert list(cron.between(first, first)) == []
    found = [f"{at:%H:%M}" for at in cron.between(first, second)]
    assert found == ["06:00", "06:30"]
    assert [f"{at:%H:%M %z}" for at in cron.preview(2, first)] == ["01:00 -0500", "01:30 -0500"]
    assert [f"{at:%H:%M %z}" for at in cron.preview(2, second)] == ["02:00 -0500", "02:30 -0500"]


@given(samples(), st.datetimes(datetime(1980, 1, 1), datetime(2100, 1, 1), timezones=st.just(UTC)))
@settings(deadline=None, max_examples=30)
def test_every_run_matches_the_expression(sample: Sample, start: datetime) -> None:
    try:
        cron = Cron(sample.text, "Asia/Tokyo")
    except Refused:
        return
    assert all(at > start and sample.matches(at) for at in cron.preview(3, start))


# -- Invalid input


@pytest.mark.parametrize(
    ("expression", "why"),
    [
        ("60 * * * *", "bad minute"),
        ("* 24 * * *", "bad hour"),
        ("* * 0 * *", "bad day-of-month"),
        ("* * * 13 *", "bad month"),
        ("* * * * 8", "bad day-of-week"),
        ("* * * FOO *", "bad month"),
        ("* * * * FRI#6", "bad day-of-week"),
        ("* * * * FRI#01", "from #1 to #5"),
        ("* * * * XL", "bad day-of-week"),
        ("* * * * SUN1", "bad day-of-week"),
        ("* L * * *", "bad hour"),
        ("* * L/2 * *", "take no step"),
        ("50-10 * * * *", "must not end before it starts"),
        ("*/0 * * * *", "bad minute"),
        ("*/90 * * * *", "cannot exceed 60; for a longer interval, use every()"),
        ("0 */36 * * *", "cannot exceed 24"),
        ("0 0 1-31/45 * *", "cannot exceed 31"),
        ("0 0 1 */18 *", "cannot exceed 12"),
        ("0 0 * * MON/14", "cannot exceed 7"),
        ("*/ * * * *", "bad minute"),
        ("1,,2 * * * *", "bad minute"),
        ("-5 * * * *", "bad minute"),
        ("¹ * * * *", "bad minute"),
        ("0 0 30 2 *", "1 to the month's length"),
        ("0 0 31 4,6,9,11 *", "bad day-of-month"),
        ("* * * *", "five fields"),
        ("0 * * * * *", "got 6"),
        ("", "got 0"),
        ("@reboot", "@yearly"),
    ],
)
def test_parse_error_names_the_field(expression: str, why: str) -> None:
    with pytest.raises(Refused) as refused:
        Cron(expression)
    assert why in str(refused.value)
    assert repr(expression) in str(refused.value)


@pytest.mark.parametrize(
    ("fields", "corrected"),
    [
        ("* saturday", "* SAT"),
        ("* Monday-Friday", "* MON-FRI"),
        ("* tues,Weds,thurs,sundays", "* TUE,WED,THU,SUN"),
        ("* Mo-Fr", "* MON-FRI"),
        ("* friday#2,fridayL,SUNL", "* FRI#2,FRIL,SUNL"),
        ("january,april,july *", "JAN,APR,JUL *"),
        ("March-Sept/2 sunday", "MAR-SEP/2 SUN"),
    ],
)
def test_long_name_gets_an_expression_that_runs(fields, corrected):
    with pytest.raises(Refused, match=f"write '0 2 . {corrected.replace('*', '.')}'$"):
        Cron(f"0 2 * {fields}")
    assert Cron(f"0 2 * {corrected}").preview(1)


@pytest.mark.parametrize("fields", ["* monthly", "ju *", "saturday *", "* weekend", "* sl"])
def test_unknown_name_gets_no_guess(fields):
    with pytest.raises(Refused, match=r"JAN-DEC.*SUN-SAT"):
        Cron(f"0 2 * {fields}")


@pytest.mark.parametrize(
    "tz", ["Mars/Olympus", "", "../etc/passwd", "/etc/localtime", "America", None]
)
def test_unknown_zones_are_refused(tz: str) -> None:
    with pytest.raises(Refused, match="unknown time zone"):
        Cron("* * * * *", tz)


@pytest.mark.parametrize("tz", [UTC, timezone(timedelta(0), "Z"), ZoneInfo("UTC")])
def test_utc_object_gives_the_same_schedule_as_its_name(tz):
    assert Cron("30 2 * * *", tz).key == Cron("30 2 * * *", "UTC").key


def test_zone_that_only_starts_from_utc_is_refused():
    class London(tzinfo):
        def utcoffset(self, moment):
            return timedelta(hours=bool(moment and 3 < moment.month < 11))

    with pytest.raises(Refused, match="use an IANA name"):
        Cron("30 2 * * *", London())


def test_other_fixed_offsets_are_refused():
    with pytest.raises(Refused, match="use an IANA name"):
        Cron("30 2 * * *", timezone(timedelta(hours=2)))


def test_missing_tz_database_error_names_the_package(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module.zoneinfo, "available_timezones", set)
    with pytest.raises(Refused, match="pip install tzdata"):
        Cron("* * * * *", "Mars/Olympus")


def test_naive_datetimes_are_refused() -> None:
    with pytest.raises(Refused, match="has no time zone"):
        Cron("* * * * *").after(datetime(2026, 1, 1))


def test_step_from_a_single_value_runs_to_the_end_of_the_field() -> None:
    runs = Cron("5/15 20/2 1 NOV/1 *").preview(17, datetime(2026, 1, 1, tzinfo=UTC))
    assert {(at.month, at.hour, at.minute) for at in runs} == {
        *product((11, 12), (20, 22), (5, 20, 35, 50))
    }


@pytest.mark.parametrize("duration", [timedelta(hours=14), 3600, "14h", "@every 14h"])
def test_error_for_a_duration_names_every(duration: str) -> None:
    with pytest.raises(Refused, match=r"for an interval, use every\(\)"):
        Cron(duration)


def test_next_is_in_utc_and_later_than_its_start() -> None:
    cron = Cron("30 2 * * *", NEW_YORK)
    first = cron.next(datetime(2026, 3, 8, tzinfo=ZoneInfo(NEW_YORK)))
    assert str(first) == "2026-03-08 07:00:00+00:00"
    assert str(cron.next(first)) == "2026-03-09 06:30:00+00:00"
    assert datetime.now(UTC) < Cron(" @daily\n").next() <= datetime.now(UTC) + DAY
    assert datetime.now(UTC) < cron.preview()[0]


@pytest.mark.parametrize(
    "after",
    [
        datetime(2026, 1, 1),
        date(2026, 1, 1),
        0,
        datetime.max.replace(tzinfo=UTC),
    ],
)
def test_next_refuses_an_invalid_start(after: datetime) -> None:
    with pytest.raises(Refused):
        Cron("@daily").next(after)


@pytest.mark.parametrize("days", ["31 2 *", "31 4,6 */2", "*/31 * MON#2", "LW 2 */7"])
def test_impossible_date_is_refused(days: str) -> None:
    with pytest.raises(Refused, match=r"never matches|bad day-of-month"):
        Cron(f"0 0 {days}")


@pytest.mark.parametrize(
    ("days", "first"),
    [
        ("31 2 MON", "2026-02-02"),
        ("31 2,3 *", "2026-03-31"),
        ("29 2 *", "2028-02-29"),
        ("31,L 2 *", "2026-02-28"),
        ("29 2 */7", "2032-02-29"),
        ("* 2 THU#5", "2052-02-29"),
    ],
)
def test_rare_date_is_valid(days: str, first: str) -> None:
    assert str(Cron(f"0 0 {days}").next(datetime(2026, 1, 1, tzinfo=UTC)).date()) == first


def test_long_zone_name_is_refused() -> None:
    with pytest.raises(Refused, match="unknown time zone"):
        Cron("@daily", "a/" * 1000 + "b")


def test_step_may_be_as_long_as_its_field() -> None:
    assert f"{Cron('*/60 */24 */31 */12 *').next():%m-%d %H:%M}" == "01-01 00:00"


def test_time_that_the_clocks_always_skip_is_refused() -> None:
    with pytest.raises(Refused, match="the clocks of America/New_York always skip"):
        Cron("*/15 2 * 3 SUN#2", "America/New_York")
    for expression in ("15 2 * 3 SUN#2", "*/15 2 8 3 *", "*/15 2 29 2 */7"):
        assert Cron(expression, "America/New_York").next()
