"""Scenarios of votes and emoji. ``0~b`` is a switch, ``~b`` adds a kind, and ``#b`` removes it."""

from fencepost.testing import Faults, delete, expiry, failover
from likes.explored.reaction_world import ReactionWorld
from likes.explored.world import explored, with_invariant


@explored("warm", deep="cold inline")
def racing_switches(**options):
    """Two devices of one user switch to different kinds during a flush."""
    w = ReactionWorld({1: "a", 2: "a"}, **options)
    return w.scenario(a=w.clicks(1, "0~b"), b=w.clicks(1, "0~c"), f=w.flush())


@explored("counted", deep="split")
def opposite_switches_and_page(**options):
    """Two users swap their kinds. No reader counts one of them twice, or not at all."""
    w = ReactionWorld({1: "a", 4: "b"}, **options)
    return w.scenario(s=w.merged((1, "0~b"), (4, "0~a")), f=w.flush(), d=w.page())


@explored("warm")
def switch_and_lost_reply(**options):
    """A repeated switch or flush counts once."""
    w = ReactionWorld({1: "a"}, **options)
    return w.scenario(faults=Faults(times=1), s=w.clicks(1, "0~b", tries=2), f=w.flush(tries=2))


@explored("counted", deep="warm")
def merged_changes_and_flush(**options):
    """Clicks are merged into an entry that may be claimed or saved. One of them changes nothing."""
    w = ReactionWorld({1: "ac"}, **options)
    return w.scenario(s=w.clicks(1, "~b", "#a", "~c", "#b"), f=w.flush())


@explored("warm")
def merged_changes_and_two_flushers(**options):
    """A late flusher must not bring back a kind that a newer entry no longer names."""
    w = ReactionWorld({1: "a"}, **options)
    return w.scenario(s=w.clicks(1, "~b", "#b", "~c"), f=w.flush(), g=w.flush())


@explored("counted")
def two_devices_and_flush(**options):
    """One device reads the user's rows while the other's change is saved."""
    w = ReactionWorld({1: "a"}, **options)
    return w.scenario(a=w.clicks(1, "~b"), b=w.clicks(1, "#a"), f=w.flush())


@explored("warm", deep="cold inline large")
def merged_changes_and_load(**options):
    """A load finds each click in the rows, the journal or the log, or in several of them."""
    w = ReactionWorld({1: "a"}, **options)
    return w.scenario(s=w.clicks(1, "~b", "#a"), b=w.load(), f=w.flush())


@explored("split")
def switches_and_load_in_pieces(**options):
    """The two users are in different buckets."""
    w = ReactionWorld({1: "a", 4: "b"}, assumed_mask=1, **options)
    return w.scenario(s=w.sets((1, 1, "0~b"), (1, 4, "0~c")), b=w.load(), f=w.flush())


@explored("counted")
def added_kind_and_page(**options):
    """The viewer's entry names only one of the viewer's kinds."""
    w = ReactionWorld({1: "a"}, **options)
    return w.scenario(s=w.clicks(1, "~b"), f=w.flush(), d=w.page())


@explored("counted")
def removal_and_switch_and_page(**options):
    """A reader applies the viewer's entry to rows that already have a later click.

    It can then show neither kind, although the viewer always had one. The counts stay right.
    """
    w = ReactionWorld({1: "a"}, **options)
    return w.scenario(s=w.clicks(1, "#b", "0~b"), f=w.flush(), d=w.page(by_kind=True))


@explored("warm")
def switch_and_audit(**options):
    w = ReactionWorld({1: "a"}, **options)
    return w.scenario(s=w.clicks(1, "0~b"), f=w.flush(), a=w.audits())


@explored("warm", deep="inline cold")
def last_reaction_and_load(**options):
    """The last reaction is removed by name during a load, a flush and an expiry."""
    w = ReactionWorld({1: "a"}, **options)
    return w.scenario({"x": expiry()}, s=w.clicks(1, "#a"), b=w.load(), f=w.flush())


@explored("warm", deep="cold")
def last_reactions_and_page(**options):
    """The only user removes all kinds, and then adds one to the empty item."""
    w = ReactionWorld({1: "ab"}, **options)
    return w.scenario(s=w.clicks(1, False, "~c"), d=w.page(), f=w.flush())


@explored("warm")
def committed_kind_and_journal_lost(**options):
    """The user's newer entry for another kind does not confirm a change that was lost."""
    w = ReactionWorld({1: "a"}, **options)
    loss = {"x": delete(w.keys.journal("1"))}
    scenario = w.scenario(loss, c=w.commits(1, 1, "~b"), s=w.clicks(1, "~c"))
    return with_invariant(scenario, delete=w.on_journal_lost)


@explored("warm")
def committed_removal_and_failover(**options):
    """A replica's outdated entry must not get a new version by being merged with a later click."""
    w = ReactionWorld({1: "a"}, **options)

    async def work(io):
        await w.clicks(1, "~b")(io)
        await w.commits(1, 1, "#b")(io)
        await w.clicks(1, "~c")(io)

    return w.scenario({"x": failover()}, s=work)
