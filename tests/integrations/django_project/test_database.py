"""The engine of a Django database has that database's address."""

import pytest
from django.db.utils import ConnectionHandler

from fencepost.integrations.django.database import _create_engine


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({"HOST": "db.example", "PORT": "6432"}, ("db.example", 6432)),
        ({"HOST": "/run/postgresql", "PORT": 5433}, ("/run/postgresql", 5433)),
        ({"OPTIONS": {"host": "db.example", "port": 6432}}, ("db.example", 6432)),
        ({"HOST": "a.example,b.example", "PORT": "5432,5433"}, ("a.example,b.example", None)),
        ({}, (None, None)),
    ],
)
def test_engine_has_the_configured_address(settings, expected):
    database = {"ENGINE": "django.db.backends.postgresql", "NAME": "site", **settings}
    url = _create_engine(ConnectionHandler({"default": database})["default"]).url
    assert (url.host, url.port) == expected
