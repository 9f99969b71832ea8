"""Python and Lua agree on what changes of kinds do."""

from functools import reduce
from importlib.resources import files
from itertools import product

from fencepost import Client
from fencepost.likes import pending
from fencepost.likes.pending import Tally, after, merged
from fencepost.likes.protocol.layout import status_of

CLICKS = [False, "0~a", "0~0", "~a", "~0", "~a%25", "#a", "#0"]
STATES = [False, frozenset({"a"}), frozenset({"0", "a%25"})]
RUN_CLICKS = """
local kinds = load_kinds()
local click = {state = ARGV[1], count = ARGV[2]}
for n = 3, #ARGV do click = kinds.click(ARGV[n], click.state, click.count, click.pending) end
return {click.state, click.count, click.pending}
"""


def test_merged_change_equals_its_clicks_and_can_be_repeated():
    for start, *clicks in product(STATES, CLICKS, CLICKS, CLICKS):
        end = reduce(lambda state, click: after(click, state), clicks, start)
        change = reduce(merged, clicks)
        assert after(change, start) == after(change, end) == end
        assert all(pending.overrides(change, click) for click in clicks)


def test_scripts_apply_the_same_rules(server_url):
    script = files("fencepost.likes").joinpath("lua/_kinds.lua").read_text("utf-8") + RUN_CLICKS
    count = Tally({"a": 1, "0": 10, "a%25": 1})
    with Client.from_url(server_url, timeout=30) as client:
        for start, *clicks in product(STATES, CLICKS, CLICKS):
            first, *rest = map(pending.write_change, [start, *clicks])
            reply = client.command("EVAL", script, 0, first, pending.write_count(count), *rest)
            state, counts, entry = map(bytes.decode, reply)
            change = merged(*clicks)
            assert pending.read_state(state) == after(change, start)
            assert pending.read_count(counts) == pending.counted(count, change, start)
            for other in STATES:
                assert after(pending.read_change(entry), other) == after(change, other)


def test_change_of_another_kind_overrides_nothing():
    assert not pending.overrides("~a", "~b")
    assert not pending.overrides("~a", "0~a")


def test_tallies_with_the_same_total_stay_apart():
    up, down = Tally({"1": 1}), Tally({"-1": 1})
    assert status_of(False, up) != status_of(False, down)
    assert pending.distance(up, down) == 1
