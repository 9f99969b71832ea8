"""The versioned defaults that a client's ``defaults`` argument selects.

The defaults of a release never change, because programs rely on them. A released version is frozen.
A fault is fixed under every version, and needs neither a row nor an option.

An option has the value that the caller gave, or else its version's, or else the one that its group
declares or derives. ``Defaults.resolve`` does the first two steps, and ``option.group`` the last.

``LikeOptions`` and like stores are built before they meet a client. Their public methods
``with_defaults`` and ``apply_defaults`` therefore fill in the unset options from ``Defaults.of``.
"""

from __future__ import annotations

import functools
from collections.abc import Mapping
from typing import Any, Final, Literal

from fencepost._core.text import brief
from fencepost.errors import Refused

Version = Literal["0.5", "0.8", "1.0"]
Feature = Literal[
    "cache",
    "django_cache",
    "django_likes",
    "election",
    "like_store",
    "likes",
    "lock",
    "relay",
    "schedule",
    "task",
    "write_behind",
]

_FAILING_JOBS: Final = {"wait_on_timeout": True, "fixed_deadline": True, "replace_retries": True}

# Each version lists its changes, and includes the versions above it.
VERSIONS: Final[Mapping[str, Mapping[Feature, Mapping[str, Any]]]] = {
    "0.5": {
        "cache": {"retry_invalidations": True, "keep_types": True, "rounds": 1, "wait": None},
        "django_cache": {"invalidate_refills": False},
        "django_likes": {"recount": True},
        "election": {"on_error": "retry"},
        "like_store": {"preserve_onupdate": True},
        "likes": {"on_down": "load", "trust_count": True, "retry_invalidations": True},
        "lock": {"counter_ttl": 600},
        # A run that is being retried makes a schedule skip its next runs, so it gives up sooner.
        "schedule": {"retries": 10, "hold_on_timeout": True},
        "task": {"retries": 60, "hold_on_timeout": True},
    },
    "0.8": {
        "cache": {"writes_on_down": "invalidate"},
        "likes": {"list_pending": True, "auto_flush": True, "pause_when_idle": True},
        "write_behind": {"pause_when_idle": True},
        "relay": {"confirm_after": 30},
        "task": _FAILING_JOBS,
        "schedule": {**_FAILING_JOBS, "overlap_by_arguments": True},
    },
}
ALIASES: Final = {"1.0": "0.8"}
"""Second names of versions. Compare two versions only by ``first_name``."""


def first_name(version: Any) -> Any:
    """Return the version for which an alias stands, and any other value unchanged."""
    return ALIASES.get(version, version) if isinstance(version, str) else version


def _options_of(version: str) -> dict[Feature, dict[str, Any]]:
    features: dict[Feature, dict[str, Any]] = {}
    for name, changes in VERSIONS.items():
        for feature, options in changes.items():
            features.setdefault(feature, {}).update(options)
        if name == version:
            break
    return features


class Defaults:
    """The option values of one version. Without a version, every option keeps its own default."""

    def __init__(self, version: str | None = None) -> None:
        names = [*VERSIONS, *ALIASES]
        if version is not None and version not in names:
            known = " or ".join(map(repr, names))
            raise Refused(f"defaults must be the string {known}, or None, got {brief(version)}")
        self.version = version

    @functools.cached_property
    def _features(self) -> dict[Feature, dict[str, Any]]:
        # Django validates its version on every use of the settings, and needs no options for that.
        return _options_of(first_name(self.version)) if self.version else {}

    def of(self, feature: Feature) -> Mapping[str, Any]:
        """Return the options that this version sets for ``feature``."""
        return self._features.get(feature, {})

    def resolve(self, feature: Feature, given: Mapping[str, Any]) -> dict[str, Any]:
        """Return the given options, and this version's values for the others."""
        return {**self.of(feature), **given}

    def value(self, feature: Feature, option: str, given: Any, otherwise: Any) -> Any:
        """Resolve a single parameter, for which None means that it was not given."""
        return self.of(feature).get(option, otherwise) if given is None else given

    def __repr__(self) -> str:
        return f"Defaults({self.version!r})"
