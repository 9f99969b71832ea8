"""Three small protocols, each in a correct and a broken version.

Run ``fencepost explore examples/explored.py``. The explorer executes the scripts on a real server
in every interleaving and prints the shortest failing schedule for each broken version.
"""

from typing import Any

from fencepost import OutcomeUnknown
from fencepost.port import Script, script
from fencepost.testing import Cell, Faults, Scenario, SimPort, expiry

# 1. Cache-aside with a lease. Invalidation must revoke the lease as well as delete the value.

KEYS = ("{k}:lease", "{k}:value")

CLAIM = script("""-- claim: return the cached value, or acquire the lease to load it
-- KEYS lease, value
-- ARGV token
local value = redis.call('GET', KEYS[2])
if value then return {'VALUE', value} end
if redis.call('SET', KEYS[1], ARGV[1], 'NX', 'PX', 1000) then return {'WON'} end
return {'WAIT'}
""")

PUBLISH = script("""-- publish: store the value if the caller still holds the lease
-- KEYS lease, value
-- ARGV token, value
if redis.call('GET', KEYS[1]) ~= ARGV[1] then return 'REJECTED' end
redis.call('SET', KEYS[2], ARGV[2], 'PX', 60000)
redis.call('DEL', KEYS[1])
return 'PUBLISHED'
""")

INVALIDATE = script("""-- invalidate: delete the value and revoke the lease
-- KEYS lease, value
redis.call('DEL', KEYS[1], KEYS[2])
return 1
""")


def cache_aside(invalidate: Script[Any] = INVALIDATE) -> Scenario:
    """Two readers race with a writer and an expiry. No stale value may remain."""
    source = Cell(1)

    async def reader(io: SimPort) -> Any:
        token = io.token()
        answer = await io.run(CLAIM(KEYS, [token]))
        if answer[0] != b"WON":
            return answer[0]
        value = await io.call(source.get)
        return await io.run(PUBLISH(KEYS, [token, value]))

    async def writer(io: SimPort) -> None:
        await io.call(source.set, 2)
        await io.run(invalidate(KEYS))

    return Scenario(
        actors={"a": reader, "b": reader, "w": writer},
        environment={"x": expiry()},
        cells=[source],
        final=lambda view: (
            f"an old value is left: {view.value(KEYS[1])}"
            if view.value(KEYS[1], str(source.state)) != str(source.state)
            else None
        ),
    )


def cache_aside_that_keeps_the_lease() -> Scenario:
    """Broken: a load that started before the write can still publish after it."""
    return cache_aside(INVALIDATE.with_text("redis.call('DEL', KEYS[2]) return 1"))


# 2. A counter with lost replies. A retry is safe only if the request has an id.

ADD = script("""-- add: increment the counter
-- KEYS counter
-- ARGV id
return redis.call('INCR', KEYS[1])
""")

ADD_ONCE = script("""-- add_once: increment the counter once per request id
-- KEYS counter, seen
-- ARGV id
if redis.call('SADD', KEYS[2], ARGV[1]) == 0 then return redis.call('GET', KEYS[1]) end
return redis.call('INCR', KEYS[1])
""")


def counter(once: bool = True) -> Scenario:
    """Two clients retry after lost replies. Each must be counted once."""

    async def client(io: SimPort) -> Any:
        attempt = io.token()
        for _ in range(3):
            try:
                if once:
                    return await io.run(ADD_ONCE(("{c}:n", "{c}:seen"), [attempt]))
                return await io.run(ADD(("{c}:n",), [attempt]))
            except OutcomeUnknown:
                continue
        return None

    return Scenario(
        actors={"a": client, "b": client},
        faults=Faults(times=2, kinds=("lost", "dropped")),
        final=lambda view: (
            None if view.value("{c}:n") == "2" else f"counted {view.value('{c}:n')}, not 2"
        ),
    )


def counter_that_counts_twice() -> Scenario:
    """Broken: the script ignores the request id."""
    return counter(once=False)


# 3. A lock whose holder crashes. Only a TTL can release it.

LOCK = script("""-- lock: acquire the lock if it is free
-- KEYS lock
-- ARGV owner, ttl_ms
if ARGV[2] == '0' then return redis.call('SETNX', KEYS[1], ARGV[1]) end
return redis.call('SET', KEYS[1], ARGV[1], 'NX', 'PX', ARGV[2]) and 1 or 0
""")

UNLOCK = script("""-- unlock: release the lock if the caller owns it
-- KEYS lock
-- ARGV owner
if redis.call('GET', KEYS[1]) == ARGV[1] then redis.call('DEL', KEYS[1]) end
return 1
""")


def lock(ttl_ms: int = 1000) -> Scenario:
    """Two holders may crash at any step. The lock must eventually become free."""

    async def holder(io: SimPort) -> bool:
        owner = io.token()
        if not await io.run(LOCK(("lock",), [owner, ttl_ms])):
            return False
        await io.sleep(1)
        await io.run(UNLOCK(("lock",), [owner]))
        return True

    async def waiter(io: SimPort) -> bool:
        await io.until(lambda view: "lock" not in view.keys, "free")
        return True

    return Scenario(
        actors={"a": holder, "b": holder, "c": waiter},
        crashes=frozenset(("a", "b")),
        environment={"x": expiry(2)},
    )


def lock_for_ever() -> Scenario:
    """Broken: the lock has no TTL."""
    return lock(ttl_ms=0)
