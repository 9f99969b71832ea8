"""The system check of queued mail."""

from typing import Any

from django.core import checks
from django.core.exceptions import ImproperlyConfigured

from fencepost.errors import Refused
from fencepost.integrations.django.mail import options
from fencepost.integrations.django.mail.backend import QueuedBackend


def check_mailers(**_: object) -> list[Any]:
    """Report the settings that would keep a mail from being queued or delivered."""
    try:
        if mailers := options.queued_mailers():
            _check(mailers)
    except options.NoTaskBackend as error:
        return [
            checks.Warning(
                f"each mail is sent by its caller, and is not retried: {error}",
                hint='To queue mail, give TASKS a backend whose "BACKEND" is '
                '"fencepost.integrations.django.tasks.FencepostBackend", and run '
                "manage.py fencepost_worker.",
                id="fencepost.W004",
            )
        ]
    except (ImproperlyConfigured, ImportError, Refused) as error:
        return [checks.Error(str(error), id="fencepost.E001")]
    return []


def _check(mailers: dict[str | None, Any]) -> None:
    backends = [QueuedBackend(alias=alias, **given) for alias, given in mailers.items()]
    for backend in backends:
        options.destination(backend.queue_name, backend.priority or 0)
    from fencepost.integrations.django.tasks import task_options  # It needs a task framework.

    task_options(**options.limits())
