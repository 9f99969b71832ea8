"""A model without a table, which gives the dashboard its link in the admin and its permissions."""

from typing import Any

from django.db import models


class _NoRows(models.Manager):
    """Keeps ``dumpdata`` and other code that reads every model from querying the table."""

    def get_queryset(self) -> Any:
        return super().get_queryset().none()


class Dashboard(models.Model):
    """``view_dashboard`` shows the pages, and ``change_dashboard`` also allows their actions."""

    id = models.IntegerField(primary_key=True)
    objects = _NoRows()

    class Meta:
        """``migrate`` creates only the permissions."""

        managed = False
        base_manager_name = "objects"
        default_permissions = ("view", "change")
        verbose_name_plural = "dashboard"
