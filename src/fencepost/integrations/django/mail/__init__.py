"""An email backend that lets a worker deliver each mail through the site's real backend.

``backend`` decides who sends a mail, and ``rollbacks`` whether it leaves. ``options`` reads the
settings, and ``checks`` reports their mistakes. ``outgoing`` holds a mail, and ``sealing`` encrypts and
signs it. ``delivery`` sends it in a worker. ``failures`` interprets an error of that attempt, and
``redaction`` removes the mail's content from it. ``reports`` gives the outcome to the site.
"""

from fencepost.integrations.django.mail.backend import QueuedBackend
from fencepost.integrations.django.mail.reports import DeliveryReport, delivery_report

__all__ = ["DeliveryReport", "QueuedBackend", "delivery_report"]
