"""Marks that select the ``defaults`` fixture. Without one, a test runs with the newest version."""

import pytest

from fencepost._core.defaults import VERSIONS

NEWEST = list(VERSIONS)[-1]

every_defaults = pytest.mark.parametrize("defaults", [None, *VERSIONS])
original_defaults = pytest.mark.parametrize("defaults", [None])
