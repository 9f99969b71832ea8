"""With django-tenants, only the public schema's admin has fencepost's pages, and workers use that schema."""

import json
import sys

import pytest
from django.core import checks
from django.db import connection

from fencepost.integrations.django.dashboard.tenants import check_key_function
from integrations.django_project.conftest import CACHE, TASKS, database_settings
from support import preloaded

MODELS = """
from django_tenants.models import DomainMixin, TenantMixin

class Customer(TenantMixin):
    pass

class Domain(DomainMixin):
    pass
"""
WORK = """
from django.core.mail.backends.base import BaseEmailBackend
from django.db import connection
from django.tasks import task
from django_tenants.utils import schema_context

schemas = []

@task
def remind(address):
    schemas.append(connection.schema_name)

@task
def remind_in(schema):
    with schema_context(schema):
        schemas.append(connection.schema_name)

@task
def select(schema):
    connection.set_schema(schema)

class Mailer(BaseEmailBackend):
    def send_messages(self, messages):
        schemas.append(connection.schema_name)
        return len(messages)
"""
SITE = """
import json, sys, warnings
import django
from django.conf import settings

warnings.simplefilter("ignore")
settings.configure(**json.loads(sys.argv[1]))
django.setup()
from customers import work
from customers.models import Customer, Domain
from django.contrib import admin
from django.contrib.auth.models import User
from django.core import checks
from django.core.mail import send_mail
from django.core.management import call_command
from django.db import connection
from django.test import Client, override_settings
from django.urls import path
from django_tenants.utils import schema_context
from fencepost.integrations.django import get_client
from fencepost.integrations.django.dashboard import admin as dashboard
from fencepost.integrations.django.schedules import admin as schedules
from fencepost.local import LocalCache

urlpatterns = [path("admin/", admin.site.urls)]
ROOT = "/admin/fencepost_dashboard/dashboard/"
SCHEDULES = "/admin/fencepost_schedules/schedule/"
call_command("makemigrations", "customers", verbosity=0)
call_command("migrate_schemas", verbosity=0)
for name in ("main", "acme"):
    tenant = Customer(schema_name=name)
    tenant.save(verbosity=0)
    Domain.objects.create(domain=name, tenant=tenant)
with schema_context("acme"):
    job = work.remind.enqueue("ann@acme.test")
    work.remind_in.enqueue(connection.schema_name)
    send_mail("Hello", "", "site@site.test", ["bob@acme.test"])
    work.select.enqueue("acme")
    work.remind.enqueue("")
queue = get_client().jobs("default")

def visit(name):
    connection.set_schema(name)
    browser = Client(headers={"host": name})
    browser.force_login(User.objects.get_or_create(username=name, is_staff=True, is_superuser=True)[0])
    seen = {
        "link": ROOT in browser.get("/admin/").text,
        "status": browser.get(ROOT).status_code,
        "argument": "ann@acme.test" in browser.get(f"{ROOT}job?name=default&id={job.id}").text,
    }
    seen["schedules"] = [browser.get(f"{SCHEDULES}{page}").status_code for page in ("", "add/", "preview/")]
    seen["schedules"].append(SCHEDULES in browser.get("/admin/").text)
    browser.post(f"{ROOT}actions/pause?name=default")
    seen["pauses"] = queue.count().paused
    queue.resume()
    return seen

found = {"tenant": visit("acme"), "public": visit("main")}
dashboard.in_tenant_schema = schedules.in_tenant_schema = lambda: False
found["control"] = visit("acme")
found["notes"] = [each.id for each in checks.run_checks() if "fencepost" in each.id]
found["misplaced"] = []
for wrong in ({"TENANT_APPS": settings.SHARED_APPS}, {"SHARED_APPS": settings.TENANT_APPS}):
    with override_settings(**wrong):
        found["misplaced"] += [each.id for each in checks.run_checks(tags=["fencepost"])]
native, local = get_client().cache("shared", ttl=60), LocalCache(10)
own = local.cached()(lambda: connection.schema_name)
found["caches"] = []
for name in ("acme", "main"):
    with schema_context(name):
        found["caches"].append([native.get("key", lambda: name), own()])
connection.set_schema_to_public()
call_command("fencepost_worker", "--burst", "--concurrency=1", verbosity=0)
print(json.dumps(found | {"schemas": work.schemas}))
"""
CONTRIB = [f"django.contrib.{name}" for name in ("contenttypes", "auth", "admin", "sessions")]
FENCEPOST = [f"fencepost.integrations.django{app}" for app in ("", ".dashboard", ".schedules")]
APPS = ["django_tenants", "customers", *CONTRIB, "django.contrib.messages", *FENCEPOST]
PROCESSORS = [
    "django.template.context_processors.request",
    "django.contrib.auth.context_processors.auth",
    "django.contrib.messages.context_processors.messages",
]
CONFIG = {
    "SECRET_KEY": "test",
    "ALLOWED_HOSTS": ["main", "acme"],
    "ROOT_URLCONF": "__main__",
    "STATIC_URL": "/static/",
    "INSTALLED_APPS": APPS,
    "SHARED_APPS": APPS,
    "TENANT_APPS": CONTRIB,
    "PUBLIC_SCHEMA_NAME": "main",
    "TENANT_MODEL": "customers.Customer",
    "TENANT_DOMAIN_MODEL": "customers.Domain",
    "DATABASE_ROUTERS": ["django_tenants.routers.TenantSyncRouter"],
    "MIDDLEWARE": [
        "django_tenants.middleware.main.TenantMainMiddleware",
        "django.contrib.sessions.middleware.SessionMiddleware",
        "django.contrib.auth.middleware.AuthenticationMiddleware",
        "django.contrib.messages.middleware.MessageMiddleware",
    ],
    "TEMPLATES": [
        {
            "BACKEND": "django.template.backends.django.DjangoTemplates",
            "APP_DIRS": True,
            "OPTIONS": {"context_processors": PROCESSORS},
        }
    ],
    "CACHES": {"default": {"BACKEND": CACHE, "KEY_FUNCTION": "django_tenants.cache.make_key"}},
    "TASKS": {"default": {"BACKEND": TASKS["BACKEND"]}},
    "EMAIL_BACKEND": "fencepost.integrations.django.mail.QueuedBackend",
}


@pytest.mark.parametrize("database_url", ["postgres"], indirect=True)
def test_site_with_django_tenants(server_url, namespace, connect_database, database_url, tmp_path):
    connect_database(database_url)
    connection.cursor().execute("CREATE SCHEMA main")
    (tmp_path / "customers").mkdir()
    for name, source in {"__init__": "", "models": MODELS, "work": WORK}.items():
        (tmp_path / f"customers/{name}.py").write_text(source)
    database = database_settings(database_url, {}) | {"ENGINE": "django_tenants.postgresql_backend"}
    own = {"LOCATION": server_url, "OPTIONS": {"namespace": namespace, "timeout": 60}}
    own["EMAIL_BACKEND"] = "customers.work.Mailer"
    config = CONFIG | {"DATABASES": {"default": database}, "FENCEPOST": own}
    command = [sys.executable, "-c", SITE, json.dumps(config)]
    found = json.loads(preloaded.DJANGO.check_output(command, cwd=tmp_path).splitlines()[-1])

    denied = {"link": False, "status": 403, "argument": False, "pauses": False}
    assert found["tenant"] == denied | {"schedules": [403, 403, 403, False]}
    allowed = {"link": True, "status": 200, "argument": True, "pauses": True}
    allowed["schedules"] = [200, 200, 200, True]
    assert found["public"] == found["control"] == allowed
    assert (found["notes"], found["misplaced"]) == ([], ["fencepost.E012"] * 2)
    # The manual states the rest: a task, one with schema_context(), a mail, and one after set_schema().
    assert found["schemas"] == ["main", "acme", "main", "main"]
    assert found["caches"] == [["acme", "acme"]] * 2


@pytest.mark.parametrize("function", [None, "mysite.tenant_key", str.format])
def test_other_key_function_gets_a_note(configure, function):
    configure(CACHES={"default": {"BACKEND": CACHE, "KEY_FUNCTION": function}})
    notes = [(each.id, each.level, "all tenants" in each.msg) for each in check_key_function()]
    assert notes == ([("fencepost.I003", checks.INFO, True)] if function else [])
