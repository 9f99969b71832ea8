"""An email backend that lets a worker deliver each mail through the site's real backend.

``backend`` decides when a mail leaves and who sends it. ``outgoing`` holds a mail and gives it to the
real backend. ``sealing`` encrypts and signs it, and ``delivery`` sends it in a worker.
"""

from fencepost.integrations.django.mail.backend import QueuedBackend

__all__ = ["QueuedBackend"]
