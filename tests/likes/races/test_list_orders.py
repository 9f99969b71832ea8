"""The pages of an item's likers while a flusher works, in every order of their steps."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from fencepost.likes.protocol import lists
from fencepost.likes.protocol.lists import Position
from fencepost.likes.protocol.shard import Shards
from likes.protocol.test_protocol import every_order
from support.worlds.likes import Lab, must_fail

if TYPE_CHECKING:
    from fencepost.likes import Page
    from likes.protocol.test_protocol import Choose


async def overlay(io: Any, lab: Lab, item: int) -> dict[Any, bool]:
    return (await lists.overlays(io, Shards([lab.shard]), [str(item)])).get(str(item), {})


async def journal_first(io: Any, lab: Lab, item: int, limit=2, cursor=None) -> Page[Any]:
    start = cursor or Position(None)
    return await lists.likers(io, lab.store, str(item), limit, start, await overlay(io, lab, item))


async def rows_first(io: Any, lab: Lab, item: int) -> Page[Any]:
    """A wrong implementation that reads the rows before the journal."""
    rows = (await io.call(lab.store.likers, item, 3, None)).rows
    pending = await overlay(io, lab, item)
    in_sql = {row.id for row in rows}
    new = [user for user, liked in pending.items() if liked and user not in in_sql]
    return lists.Page([*new, *(row.id for row in rows[:2])], lists.write_cursor(Position(rows[1])))


async def in_two_readings(io: Any, lab: Lab, item: int) -> Page[Any]:
    """A wrong implementation that looks up pending likes separately from the page."""
    pending = await overlay(io, lab, item)
    new = [user for user, liked in pending.items() if liked]
    in_sql = (await io.call(lab.store.likers, item, 1, None, new)).there
    rows = (await io.call(lab.store.likers, item, 3, None)).rows
    in_sql += [row.id for row in rows]
    found = [user for user in new if user not in in_sql]
    return lists.Page(
        [*found, *(row.id for row in rows[:2])], lists.write_cursor(Position(rows[1]))
    )


def list_during_flush(lab: Lab, read_page: Any) -> int:
    """List likers during a flush, and return the number of interleavings.

    SQL has u1, u2 and u3. u1 has unliked and liked again, and the pending likes exceed a page.
    """
    new = ("u4", "u5", "u6", "u7")

    def once(choose: Choose) -> None:
        item = lab.item("u1", "u2", "u3")
        lab.unlike(item, "u1")
        for user in ("u1", *new):
            lab.like(item, user)
        play = lab.play(r=lambda io: read_page(io, lab, item), f=lab.flush(item))
        while waiting := [name for name in ("r", "f") if play.waits_at(name) is not None]:
            name = choose(waiting)
            play.run(f"{name}.{play.waits_at(name)}")
        page = play.result("r")
        cursor = lists.read_cursor(page.after, 2)
        rest = lab.do(lambda io: journal_first(io, lab, item, 100, cursor))
        found = [*page.items, *rest.items]
        assert sorted(found) == ["u1", "u2", "u3", *new], f"{found} after {play}"

    return sum(1 for _ in every_order(once))


def test_each_liker_is_listed_once_in_every_order(lab: Lab) -> None:
    assert list_during_flush(lab, journal_first) >= 15


def test_control_rows_first(lab: Lab) -> None:
    with must_fail():
        list_during_flush(lab, rows_first)


def test_control_two_readings(lab: Lab) -> None:
    with must_fail():
        list_during_flush(lab, in_two_readings)
