"""Keys with the tenant of Django's connection, as in django-tenants."""

from django.db import connection


def select(name):
    connection.schema_name = name


def make_key(key, prefix, version):
    return f"{getattr(connection, 'schema_name', 'public')}:{prefix}:{version}:{key}"
