"""Two databases compete for one journal, and neither detects the other's process."""

import dataclasses
from functools import partial

import pytest

from fencepost import Unavailable
from fencepost._core import keys
from fencepost.journal.pairing.checks import BIND
from fencepost.journal.pairing.owner import Owner
from fencepost.journal.pairing.presence import Database, Lease
from fencepost.journal.protocol import ShardId, open_now, open_shard
from fencepost.likes.protocol import flush, state
from fencepost.likes.protocol.shard import Shard
from fencepost.testing import Faults, Scenario, explore
from support.explore import clean, found, mutate_script
from support.model_likes import ModelLikes
from support.tuned import Tuned


@dataclasses.dataclass(frozen=True)
class Undetected:
    """A database without leases, and a server without pub/sub."""

    name: str

    def join(self, *_):
        pass

    def lease(self, server, database):
        return Lease(self.name, "", server, database)

    async def in_use(self, io, channel):
        return False

    async def identify(self, io):
        return Database(self.name, self.name, (self.name,))

    async def read(self, io, *_):
        return None

    renew = read


async def give_up():
    raise Unavailable("the shard was closed")


def scenario(bind=BIND, attempts=2, **options):
    """Each process likes as its own user, so a row shows which process accepted it."""
    stores = {name: ModelLikes({"post": []}, {"likes:l:000": 1}) for name in ("live", "copy")}

    async def process(name, io):
        async def shared_open():
            owner = Owner([shard], Undetected(name), Undetected(name), bind)
            return await open_now(io, shard, bind=owner.bind)

        shard = Shard(
            "l",
            keys.like_shard("fp", "l", 0),
            ShardId("likes:l", 0, 1),
            stores[name],
            Tuned(shards=1, rounds=4),
            shared_open=shared_open,
        )
        # Give up after a few attempts, or after losing the shard. That keeps the search small.
        known = None
        for _ in range(attempts):
            known = known or await open_shard(io, shard)
        known = known or await give_up()
        stopped = dataclasses.replace(shard, shared_open=give_up, epochs=[known])
        await state.set_like(io, stopped, "post", name, True)
        await flush.flush_items(io, stopped, ["post"])
        return "saved"

    def invariant(view):
        for name, store in stores.items():
            likers = store.state.item("post").likers
            if likers - {name}:
                return f"{name} saved a like of the other database"
            if view.results.get(name) == "saved" and not likers:
                return f"{name} lost its like"
        return None

    actors = {name: partial(process, name) for name in stores}
    return Scenario(actors=actors, cells=[*stores.values()], invariant=invariant, **options)


def test_no_like_reaches_the_other_database(scratch):
    clean(explore(scenario(), server=scratch))


@pytest.mark.explore
def test_no_like_reaches_the_other_database_with_more_attempts(scratch):
    clean(explore(scenario(attempts=3), server=scratch))


@pytest.mark.explore
def test_no_like_reaches_the_other_database_with_a_lost_reply(scratch):
    clean(
        explore(
            scenario(faults=Faults(on=frozenset({"bind", "set_owner", "open"}))), server=scratch
        )
    )


@pytest.mark.parametrize(
    ("check", "replacement"),
    [("redis.call('ZCARD', due) > 0", "false"), ("not current and force ~= '1'", "true")],
    ids=["pending changes", "end of the epoch"],
)
def test_control_without_a_check_the_databases_mix(scratch, check, replacement):
    mutant = mutate_script(BIND, check, replacement)
    found(explore(scenario(mutant), server=scratch), "other database", "lost its like")
