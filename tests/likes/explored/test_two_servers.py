"""Two servers compete for one database. Each server is modelled by a key namespace of its own."""

import dataclasses
import math
from functools import partial

import pytest

from fencepost import Unavailable
from fencepost._core import keys
from fencepost.journal.pairing.owner import Owner
from fencepost.journal.pairing.presence import Database, Lease, rival
from fencepost.journal.protocol import ShardId, open_now, open_shard
from fencepost.likes.protocol import flush, state
from fencepost.likes.protocol.load import load
from fencepost.likes.protocol.shard import LoadRequest, Shard
from fencepost.likes.records import new_dead_letter
from fencepost.likes.scripts import SCRIPTS
from fencepost.testing import Scenario, explore
from support.explore import clean, found, mutate
from support.model_likes import ModelLikes
from support.tuned import Tuned


class Store(ModelLikes):
    def overtaken(self, place, pending, epoch):
        if self.state.item("post").version[0] > epoch:
            aside = {
                *self.state.aside,
                *(((item, c.user), new_dead_letter(item, c, "")) for item, c in pending),
            }
            self.state = self.state._replace(aside=tuple(sorted(aside, key=repr)))


def kept(store):
    """Return the users whose like is saved or is a dead letter."""
    return store.state.item("post").likers | {user for (_, user), _ in store.state.aside}


class LeaseTable:
    """Each method that changes ``state`` is one transaction."""

    def __init__(self, rival):
        self.state, self.rival = (), rival

    async def identify(self, io):
        return Database("db", "db", ("db",))

    async def read(self, io, *, lock=False):
        return await io.call(self.select)

    async def renew(self, io, own, peer, keep):
        return await io.call(self.take, own._replace(renewed=1), peer)

    def select(self):
        return self.state

    def take(self, own, peer):
        other = self.rival(self.state, own, peer)
        if other is None:
            self.state = tuple(sorted({*self.state, own}))
        return other or own

    def expire(self):
        self.state = ()


@dataclasses.dataclass(frozen=True)
class Process:
    server: str
    timeout = 0.0
    is_stranded = False

    def renew_soon(self):
        pass

    def lease(self, _identity, database):
        return Lease(self.server, self.server, self.server, database)

    def join(self, *_):
        pass

    async def notify(self, *_):
        return False


async def give_up():
    raise Unavailable("the shard was closed")


def scenario(*, expires, store_type=Store, check=rival):
    store, table = store_type({"post": []}), LeaseTable(check)

    async def process(server, io):
        async def shared_open():
            return await open_now(io, shard, bind=Owner([shard], table, Process(server)).bind)

        shard = Shard(
            "l",
            keys.like_shard(server, "l", 0),
            ShardId("likes:l", 0, 1),
            store,
            Tuned(shards=1, rounds=4),
            shared_open=shared_open,
        )
        # A shard is opened only here, which keeps the search small.
        known = await open_shard(io, shard) or await give_up()
        stopped = dataclasses.replace(shard, shared_open=give_up, epochs=[known])
        await state.set_like(io, stopped, "post", server, True)
        if expires and server == "old":  # It pauses, and returns once the other lease has ended.
            await io.call(table.expire)
            await io.call(table.expire)
            stopped.epochs[0] = await open_shard(io, shard) or await give_up()
        await flush.flush_items(io, stopped, ["post"])
        return "saved"

    def final(view):
        saved = {name for name in ("old", "new") if view.results.get(name) == "saved"}
        if saved - kept(store):
            return "a flush dropped an acknowledged like"
        return "both servers saved likes" if len(saved) == 2 and not expires else None

    actors = {name: partial(process, name) for name in ("old", "new")}
    return Scenario(actors=actors, cells=[store, table], final=final)


@pytest.mark.parametrize("expires", [False, True])
def test_no_like_is_dropped_between_two_servers(scratch, expires):
    clean(explore(scenario(expires=expires), server=scratch))


def test_control_without_leases_both_servers_write(scratch):
    found(explore(scenario(expires=False, check=lambda *_: None), server=scratch), "both servers")


def test_control_an_overtaken_like_is_skipped_as_a_repetition(scratch):
    found(explore(scenario(expires=True, store_type=ModelLikes), server=scratch), "dropped")


class PausingTable(LeaseTable):
    def __init__(self, store):
        super().__init__(rival)
        self.store = store

    async def extend(self, io, own, last):
        return False

    async def epochs(self, io, shards):
        return {0: await io.call(self.store.epoch, ShardId("likes:l", 0, 1))}

    def end(self, holder):
        self.state = tuple(lease for lease in self.state if lease.holder != holder)


def paused_site(*, waits, store_type):
    """A site's lease ends while it is idle. A process of another server may come and go.

    The site's next like either ``waits`` for the check, or precedes it as after a timeout.
    """
    store = store_type({"post": []})
    table = PausingTable(store)

    async def process(server, io):
        shard = Shard(
            "l",
            keys.like_shard(server, "l", 0),
            ShardId("likes:l", 0, 1),
            store,
            Tuned(shards=1, rounds=4),
            shared_open=lambda: open_now(io, shard, bind=owner.bind),
        )
        owner = Owner([shard], table, Process(server), epochs=shard.epochs, pauses=True)
        await shard.open(io)
        if server == "site":
            await io.call(table.end, server)
            owner.lease.cover(-math.inf)
            await owner.before_call(io, write=True)
            if waits:
                await owner.keep(io)
        await state.set_like(io, shard, "post", server, True)
        if server == "site" and not waits:
            await owner.keep(io)
        await flush.flush_items(io, shard, ["post"])
        await io.call(table.end, server)
        return "saved"

    def final(view):
        saved = {name for name in actors if view.results.get(name) == "saved"}
        lost = saved - kept(store)
        return "a flush dropped an acknowledged like" if lost else None

    actors = {name: partial(process, name) for name in ("site", "visitor")}
    return Scenario(actors=actors, cells=[store, table], final=final)


def test_no_like_is_dropped_after_a_pause(scratch):
    """The store does not rescue overtaken changes, so only the check protects them."""
    clean(explore(paused_site(waits=True, store_type=ModelLikes), server=scratch))


def test_no_like_is_dropped_if_the_check_after_a_pause_is_late(scratch):
    clean(explore(paused_site(waits=False, store_type=Store), server=scratch))


def test_control_a_like_is_dropped_without_the_check_after_a_pause(scratch):
    found(explore(paused_site(waits=False, store_type=ModelLikes), server=scratch), "dropped")


def resuming_site(scripts=SCRIPTS):
    """After a pause, one process opens the shard again while another likes without the check."""
    store = Store({"post": []})

    def shard_of(server):
        place = ShardId("likes:l", 0, 1)
        options = Tuned(shards=1, rounds=4)
        return Shard("l", keys.like_shard(server, "l", 0), place, store, options, scripts=scripts)

    async def late(io):
        site, visitor = shard_of("site"), shard_of("visitor")
        await load(io, LoadRequest(site, await site.open(io), "post", "site"))
        await state.set_like(io, visitor, "post", "visitor", True)
        await flush.flush_items(io, visitor, ["post"])
        await state.set_like(io, site, "post", "site", True)
        await flush.flush_items(io, site, ["post"])
        return "saved"

    async def checked(io):
        await io.until(lambda _: "visitor" in store.state.item("post").likers)
        await shard_of("site").open(io)

    def final(view):
        lost = view.results.get("late") == "saved" and "site" not in kept(store)
        return "a flush dropped an acknowledged like" if lost else None

    actors = {"late": late, "checked": checked}
    return Scenario(actors=actors, cells=[store], final=final)


def test_no_like_is_dropped_while_another_process_resumes(scratch):
    clean(explore(resuming_site(), server=scratch))


def test_control_a_like_is_dropped_if_the_opening_overlooks_it(scratch):
    scripts = mutate(SCRIPTS, "open", "sequence ~= ''", "false")
    found(explore(resuming_site(scripts), server=scratch), "dropped")
