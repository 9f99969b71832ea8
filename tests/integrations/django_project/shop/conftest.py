from importlib import import_module

import pytest
from django.apps import apps
from django.conf import settings
from django.db import connection

APP = "integrations.django_project.shop"


@pytest.fixture
def shop(configure, connect_database, sqlite_url):
    """The module of the models, with one product that has a brand and a label."""
    configure(INSTALLED_APPS=[*settings.INSTALLED_APPS, APP])
    connect_database(sqlite_url)
    connection.cursor().execute("PRAGMA synchronous = OFF")
    with connection.schema_editor() as editor:
        for model in apps.get_app_config("shop").get_models():
            if not model._meta.proxy:
                editor.create_model(model)
    models = import_module(f"{APP}.models")
    lamp = models.Product.objects.create(name="Lamp", brand=models.Brand.objects.create(name="Lux"))
    lamp.labels.create(name="new")
    return models


@pytest.fixture
def native(client):
    return client.cache("shop", beta=0)
