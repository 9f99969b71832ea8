"""The versioned defaults that a client's ``defaults`` argument selects."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any, get_args

import pytest
from fencepost._core.defaults import ALIASES, VERSIONS, Defaults, Feature

from fencepost import AsyncClient, Client, Refused

URL = "redis://127.0.0.1:1"  # No test here connects.
both_clients = pytest.mark.parametrize("kind", [Client, AsyncClient])


@both_clients
def test_version_applies_below_explicit_options(kind: type[Client]) -> None:
    client = kind.from_url(URL, defaults="0.5")
    assert client.cache("a").options.retry_invalidations
    assert not client.cache("a", retry_invalidations=False).options.retry_invalidations
    assert not kind.from_url(URL).cache("a").options.retry_invalidations


@both_clients
@pytest.mark.parametrize("version", ["0.4", "0.5.0", "", 0.5, 1.0, "1", True, ["0.5"]])
def test_unknown_version_is_rejected(kind: type[Client], version: Any) -> None:
    with pytest.raises(Refused, match=r"defaults must be the string '0\.5'"):
        kind.from_url(URL, defaults=version)


def test_from_env_reads_the_version_unless_it_is_passed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FENCEPOST_URL", URL)
    monkeypatch.setenv("FENCEPOST_DEFAULTS", " ")
    assert Client.from_env().defaults.version is None
    monkeypatch.setenv("FENCEPOST_DEFAULTS", " 0.5\r\n")
    assert Client.from_env().defaults.version == "0.5"
    assert Client.from_env(defaults=None).defaults.version is None
    assert Client.from_url(URL).defaults.version is None


LEASES = {
    "lock": lambda client, **options: client.lock("a", **options),
    "lock_all": lambda client, **options: client.lock_all(["a"], **options),
    "semaphore": lambda client, **options: client.semaphore("a", permits=2, **options),
    "rwlock": lambda client, **options: client.rwlock("a", **options).read(),
}


@pytest.mark.parametrize("lease", LEASES)
@pytest.mark.parametrize(
    ("version", "options", "seconds"),
    [(None, {}, 86_400), ("0.5", {}, 600), ("0.5", {"counter_ttl": 3600}, 3600)],
)
def test_token_counter_expires(
    server_url: str, namespace: str, lease: str, version: str | None, options: Any, seconds: int
) -> None:
    with Client.from_url(server_url, namespace=namespace, defaults=version) as client:
        with LEASES[lease](client, **options):
            pass
        [counter] = client.command("KEYS", f"*{namespace}*:n")
        assert seconds - 50 < client.command("TTL", counter) <= seconds


def test_token_that_is_ahead_of_the_clock_outlasts_it(server_url: str, namespace: str) -> None:
    with Client.from_url(server_url, namespace=namespace, defaults="0.5") as client:
        in_an_hour = (int(client.command("TIME")[0]) + 3600) * 1_000_000
        client.lock("a").acquire(floor=in_an_hour).release()
        [counter] = client.command("KEYS", f"*{namespace}*:n")
        assert client.command("TTL", counter) > 3600


def test_second_name_selects_the_same_values() -> None:
    def values(version):
        return [Defaults(version).of(feature) for feature in get_args(Feature)]

    assert values("1.0") == values("0.8") != values("0.5")
    assert Client.from_url(URL).defaults.version == "1.0"


def test_version_includes_earlier_versions_but_not_later_ones(monkeypatch) -> None:
    monkeypatch.setitem(VERSIONS, "0.8", {"task": {"retries": 5}})
    assert Defaults("0.8").of("task") == {"retries": 5, "hold_on_timeout": True}
    assert Defaults("0.5").of("task") == {"retries": 60, "hold_on_timeout": True}


@pytest.mark.parametrize("version", VERSIONS)
def test_manual_lists_every_row_of_the_table(version: str) -> None:
    page = (Path(__file__).parents[2] / "docs" / "defaults.md").read_text()
    title = next((alias for alias, name in ALIASES.items() if name == version), version)
    section = page.partition(f'## What `"{title}"` selects')[2].partition("\n## ")[0]
    listed = re.findall(r"^\|[^|]+\| `(.+?)` \|", section, re.MULTILINE)
    rows = [row for options in VERSIONS[version].values() for row in options.items()]
    assert sorted(listed) == sorted(f"{name}={value!r}".replace("'", '"') for name, value in rows)
