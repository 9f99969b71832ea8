"""A log handler that calls a service, as ``mail_admins`` does, and then uses the ORM."""

import logging

from django.apps import apps

from rehearsal.sites.common import CONFIG, call_service


class AlertHandler(logging.Handler):
    def emit(self, record):
        post = CONFIG["alerts"]
        try:
            call_service("alert", post)
            apps.get_model("django_site.Post").objects.filter(pk=post).update(title="Alerted")
        except Exception:
            self.handleError(record)
