"""The key that holds a lock's last fencing token expires."""

from typing import Any

import pytest

from fencepost import Client

LEASES = {
    "lock": lambda client, **options: client.lock("a", **options),
    "lock_all": lambda client, **options: client.lock_all(["a"], **options),
    "semaphore": lambda client, **options: client.semaphore("a", permits=2, **options),
    "rwlock": lambda client, **options: client.rwlock("a", **options).read(),
}


@pytest.mark.parametrize("lease", LEASES)
@pytest.mark.parametrize(("options", "seconds"), [({}, 600), ({"counter_ttl": 3600}, 3600)])
def test_token_counter_expires(
    server_url: str, namespace: str, lease: str, options: Any, seconds: int
) -> None:
    with Client.from_url(server_url, namespace=namespace) as client:
        with LEASES[lease](client, **options):
            pass
        [counter] = client.command("KEYS", f"*{namespace}*:n")
        assert seconds - 50 < client.command("TTL", counter) <= seconds


def test_token_that_is_ahead_of_the_clock_outlasts_it(server_url: str, namespace: str) -> None:
    with Client.from_url(server_url, namespace=namespace) as client:
        in_an_hour = (int(client.command("TIME")[0]) + 3600) * 1_000_000
        client.lock("a").acquire(floor=in_an_hour).release()
        [counter] = client.command("KEYS", f"*{namespace}*:n")
        assert client.command("TTL", counter) > 3600
