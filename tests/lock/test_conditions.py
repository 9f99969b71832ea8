"""Conditions of the lock scripts, each with a mutant that its test must notice."""

from fencepost._core.port import run_sync
from fencepost.lock.protocol import AcquireRequest
from fencepost.lock.scripts import SHARED_SCRIPTS
from support.explore import with_mutants
from support.worlds.lock import make_target

ALWAYS = ("if new_owner ~= '' then", "if true then")
NEVER = ("if new_owner ~= '' then", "if false then")


@with_mutants("renew", "new_owner == '' and ", ALWAYS, NEVER)
def test_renewal_replaces_the_owner_only_on_request(client):
    target = make_target(client.namespace, "x")
    keys = (target.keys.lock, target.keys.record)
    run_sync(client.port.run(target.acquire_call(AcquireRequest("a", "first", 600.0, 0.0))))
    for ttl_ms, owner in [
        (900_000, "second"),
        (10_000, ""),
    ]:  # A shorter lease takes the slow path.
        run_sync(client.port.run(target.scripts.renew(keys, ("a", ttl_ms, owner))))
        assert client.command("GET", target.keys.lock).endswith(b" second")


@with_mutants("renew_share", ALWAYS, NEVER)
def test_renewal_replaces_the_owner_of_a_permit_only_on_request(client, namespace):
    shares, ends = (f"{{{namespace}}}:{name}" for name in "le")
    client.command("HSET", shares, "a", "1 1 1 1 first", "@a", 9_000_000_000_000)
    for owner in ("second", ""):
        run_sync(client.port.run(SHARED_SCRIPTS.renew((shares, ends), ("a", 10_000, owner))))
        assert client.command("HGET", shares, "a") == b"1 1 1 1 second"
