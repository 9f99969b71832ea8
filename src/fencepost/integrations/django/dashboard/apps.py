"""The configuration that Django finds for this app."""

from django.apps import AppConfig
from django.core.checks import Tags, register

from fencepost.integrations.django.dashboard.tenants import check_key_function


class DashboardConfig(AppConfig):
    """The label begins the names of the two permissions, which a site's database stores."""

    name = "fencepost.integrations.django.dashboard"
    label = "fencepost_dashboard"
    verbose_name = "fencepost"

    def ready(self) -> None:
        """Register the system check."""
        register(check_key_function, Tags.admin)
