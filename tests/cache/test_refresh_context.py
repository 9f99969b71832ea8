"""A refresh runs with the state of the caller that triggered it."""

import contextvars

import pytest

from support.until import until_sync

tenant = contextvars.ContextVar("tenant", default="public")


@pytest.mark.parametrize("bulk", [False, True])
def test_background_refresh_sees_context_variables(open_client, bulk):
    cache = open_client().cache("plans", stale=600)
    cache.set("k", "old")
    cache.invalidate("k", hard=False)

    def request():
        tenant.set("acme")
        if bulk:
            return cache.get_many(["k"], lambda _: {"k": tenant.get()})["k"]
        return cache.get("k", tenant.get)

    assert contextvars.copy_context().run(request) == "old"
    until_sync(lambda: cache.peek("k").status == "hit")
    assert cache.peek("k").value == "acme"
