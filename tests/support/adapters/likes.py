"""Run a test on asyncio, uvloop and threads."""

from __future__ import annotations

import pytest

from support.loops import ASYNCIO, UVLOOP

every_api = pytest.mark.parametrize(
    ("anyio_backend", "kind"),
    [
        pytest.param(ASYNCIO, "async", id="asyncio"),
        pytest.param(UVLOOP, "async", id="uvloop"),
        pytest.param(ASYNCIO, "threads", id="threads"),
    ],
)
