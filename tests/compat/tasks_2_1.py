"""The task that ``application_2_1_django`` postpones. Its stored job names this module."""

import django
from django.db import connections

if django.VERSION >= (6, 0):
    from django.tasks import task
else:
    from django_tasks import task


@task
def report():
    with connections["reports"].cursor() as cursor:
        cursor.execute("SELECT 49")
        return cursor.fetchone()[0]
