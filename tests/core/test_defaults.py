"""The versioned defaults that a client's ``defaults`` argument selects."""

from __future__ import annotations

from typing import Any

import pytest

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
@pytest.mark.parametrize("version", ["0.4", "0.5.0", "", 0.5, True, ["0.5"]])
def test_unknown_version_is_rejected(kind: type[Client], version: Any) -> None:
    with pytest.raises(Refused, match=r"defaults must be the string '0\.5'"):
        kind.from_url(URL, defaults=version)


def test_from_env_reads_the_version_unless_it_is_passed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FENCEPOST_URL", URL)
    monkeypatch.setenv("FENCEPOST_DEFAULTS", "")
    assert Client.from_env().defaults.version is None
    monkeypatch.setenv("FENCEPOST_DEFAULTS", "0.5")
    assert Client.from_env().defaults.version == "0.5"
    assert Client.from_env(defaults=None).defaults.version is None
    assert Client.from_url(URL).defaults.version is None
