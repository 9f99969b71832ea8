"""django-tenants, with its own middleware, database backend and key function, under ASGI."""

import json
import sys

import pytest

from integrations.django_project.conftest import CACHE, database_settings
from support import preloaded

MODELS = """
from django_tenants.models import DomainMixin, TenantMixin

class Customer(TenantMixin):
    auto_create_schema = False

class Domain(DomainMixin):
    pass
"""
SITE = """
import asyncio, json, sys
import django, httpx
from django.conf import settings
from django.core.cache import caches
from django.core.handlers.asgi import ASGIHandler
from django.db import connection
from django.http import HttpResponse
from django.urls import path

async def invoices(request, alias):
    if (page := await caches[alias].aget("invoices")) is None:
        page = request.tenant.schema_name
        await caches[alias].aset("invoices", page)
    return HttpResponse(page)

def sync_only(get_response):
    return lambda request: get_response(request)

urlpatterns = [path("<alias>", invoices)]
settings.configure(**json.loads(sys.argv[1]))
django.setup()
from customers.models import Customer, Domain

with connection.schema_editor() as editor:
    editor.create_model(Customer)
    editor.create_model(Domain)
for name in ("acme", "globex"):
    Domain.objects.create(domain=name, tenant=Customer.objects.create(schema_name=name))
connection.close()

async def main():
    pages = {}
    for middleware in ([], ["__main__.sync_only"]):
        settings.MIDDLEWARE += middleware
        async with httpx.AsyncClient(transport=httpx.ASGITransport(ASGIHandler())) as browser:
            for alias in settings.CACHES:
                for host in ("acme", "globex"):
                    response = await browser.get(f"http://{host}/{alias}")
                    pages.setdefault(alias, []).append(response.text)
    print(json.dumps(pages))

asyncio.run(main())
"""


@pytest.mark.parametrize("database_url", ["postgres"], indirect=True)
def test_each_tenant_gets_its_own_page(server_url, namespace, database_url, tmp_path):
    (tmp_path / "customers").mkdir()
    (tmp_path / "customers/models.py").write_text(MODELS)
    apps = ["django_tenants", "customers", "django.contrib.contenttypes"]
    cache = {"BACKEND": CACHE, "KEY_FUNCTION": "django_tenants.cache.make_key"}
    database = database_settings(database_url, {})
    config = {
        "SECRET_KEY": "first",
        "ALLOWED_HOSTS": ["*"],
        "ROOT_URLCONF": "__main__",
        "INSTALLED_APPS": [*apps, "fencepost.integrations.django"],
        "SHARED_APPS": apps,
        "TENANT_APPS": ["django.contrib.contenttypes"],
        "TENANT_MODEL": "customers.Customer",
        "TENANT_DOMAIN_MODEL": "customers.Domain",
        "MIDDLEWARE": ["django_tenants.middleware.main.TenantMainMiddleware"],
        "DATABASES": {"default": {**database, "ENGINE": "django_tenants.postgresql_backend"}},
        "DATABASE_ROUTERS": ["django_tenants.routers.TenantSyncRouter"],
        "FENCEPOST": {"LOCATION": server_url, "OPTIONS": {"namespace": namespace, "timeout": 60}},
        "CACHES": {
            "default": cache,
            "control": {**cache, "KEY_PREFIX": "control", "OPTIONS": {"thread_local_keys": False}},
        },
    }
    command = [sys.executable, "-c", SITE, json.dumps(config)]
    pages = json.loads(preloaded.DJANGO.check_output(command, cwd=tmp_path))
    assert pages == {"default": ["acme", "globex"] * 2, "control": ["acme"] * 4}
