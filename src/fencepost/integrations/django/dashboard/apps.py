"""The configuration that Django finds for this app."""

from django.apps import AppConfig


class DashboardConfig(AppConfig):
    """The label begins the names of the two permissions, which a site's database stores."""

    name = "fencepost.integrations.django.dashboard"
    label = "fencepost_dashboard"
    verbose_name = "fencepost"
