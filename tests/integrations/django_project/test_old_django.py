"""A Django that is too old for the integration, beside which the native client still works."""

import runpy
from unittest.mock import Mock

import django
import pytest
from django.core.exceptions import ImproperlyConfigured
from django.db import connections

from fencepost._libraries.django.connections import close_broken
from fencepost.integrations import django as integration


def test_integration_refuses_an_old_django(monkeypatch):
    monkeypatch.setattr(django, "VERSION", (5, 1, 9, "final", 0))
    with pytest.raises(ImproperlyConfigured, match=r"5\.2 or newer, got 5\.1\.9"):
        runpy.run_path(integration.__file__)


def test_native_client_writes_with_the_connection_handler_of_django_4_0(client, monkeypatch):
    saved = []
    with monkeypatch.context() as patch:
        patch.setattr(connections, "all", lambda: [connections["default"]])
        patch.setattr(connections, "close_all", lambda: None)
        patch.setattr("fencepost.cache.views.view._providers", [])  # The integration adds one.
        assert client.cache("prices").write_through(1, 59, saved.append).published
        writer = client.cache("drafts", shards=1).behind(saved.append, gate=None)
        writer.set(1, "draft")
        writer.drain()
    assert len(saved) == 2


@pytest.mark.parametrize("is_usable", [False, True])
def test_broken_connection_is_closed_with_the_handler_of_django_4_0(monkeypatch, is_usable):
    connection = Mock(autocommit=True, errors_occurred=True, is_usable=lambda: is_usable)
    with monkeypatch.context() as patch:
        patch.setattr(connections, "all", lambda: [connection])
        close_broken()
    assert connection.close.called != is_usable
