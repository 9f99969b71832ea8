"""A process whose server allows it only one connection."""

import pytest
from django.conf import settings
from django.core.cache import caches

from fencepost.integrations.django import get_client
from support.servers.hosted import HostedServer


@pytest.mark.parametrize("cache_first", [True, False])
def test_cache_and_native_client_share_a_connection(server, configure, cache_first):
    with HostedServer(server) as hosted:
        hosted.limit = 1
        configure(FENCEPOST={**settings.FENCEPOST, "LOCATION": hosted.url})
        if not cache_first:
            get_client().command("PING")
        caches["default"].set("key", 1)
        assert get_client().command("PING") == b"PONG"
        assert caches["default"].get("key") == 1
