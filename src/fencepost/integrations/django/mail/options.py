"""The settings of queued mail: its queue, its priority, and the limits that all mailers share."""

from collections.abc import Mapping
from typing import Any, Final

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured

from fencepost.integrations.django.clients import (
    is_fencepost_backend,
    project_settings,
    reject_unknown,
)
from fencepost.integrations.django.mail.outgoing import mailers

LIMITS: Final = ("concurrency", "rate_limit", "retries")
_DEFAULT_LIMITS: Final = {"concurrency": 3, "retries": 60}
_BACKEND: Final = "fencepost.integrations.django.mail.QueuedBackend"
_SETTING: Final = 'FENCEPOST["EMAIL_OPTIONS"]'


class NoTaskBackend(ImproperlyConfigured):
    """The site has no backend that could queue a mail."""


def project_options() -> Mapping[str, Any]:
    """Return the options that apply unless a mailer has its own."""
    options: Mapping[str, Any] = project_settings().get("EMAIL_OPTIONS") or {}
    reject_unknown(_SETTING, options, ("queue_name", "priority", *LIMITS))
    return options


def queued_mailers() -> dict[str | None, Mapping[str, Any]]:
    """Return the ``OPTIONS`` of each queued mailer. Without ``MAILERS``, its alias is None."""
    if (configured := mailers()) is None:
        # Django 6.1 warns about each use of this setting, even if it has its default.
        is_set = settings.is_overridden("EMAIL_BACKEND")
        return {None: {}} if is_set and is_fencepost_backend(settings.EMAIL_BACKEND) else {}
    return {
        alias: config.get("OPTIONS", {})
        for alias, config in configured.items()
        if _is_queued(config.get("BACKEND", ""), config.get("OPTIONS", {}))
    }


def _is_queued(path: str, options: Mapping[str, Any]) -> bool:
    # A subclass needs "using" too. Other backends are not imported, because that can fail.
    return path == _BACKEND or ("using" in options and is_fencepost_backend(path))


def limits() -> dict[str, Any]:
    """Return the options of the one task that delivers for all mailers."""
    sources = {f"MAILERS[{alias!r}]": options for alias, options in queued_mailers().items()}
    sources[_SETTING] = project_options()
    found: dict[str, Any] = dict(_DEFAULT_LIMITS)
    for name in LIMITS:
        given = [(source, options[name]) for source, options in sources.items() if name in options]
        if any(value != given[0][1] for _, value in given):
            values = " and ".join(f"{value!r} in {source}" for source, value in given)
            raise ImproperlyConfigured(
                f"{name} applies to all queued mailers, so set it in only one; got {values}"
            )
        if given:
            found[name] = given[0][1]
    return found


def task_backends() -> list[Any]:
    """Return fencepost's task backends, with "default" first."""
    try:  # Error reports must also work without a task framework.
        from fencepost.integrations.django.tasks import framework
    except ImproperlyConfigured as error:
        raise NoTaskBackend(str(error)) from error

    configured = framework.task_backends.settings
    aliases = [alias for alias in configured if is_fencepost_backend(configured[alias]["BACKEND"])]
    if aliases := sorted(aliases, key=lambda alias: alias != "default"):
        return [framework.task_backends[alias] for alias in aliases]
    raise NoTaskBackend("TASKS has no FencepostBackend")


def destination(queue_name: str | None, priority: int) -> dict[str, Any]:
    """Return the arguments of ``Task.using()`` for a mail."""
    if type(priority) is not int or not -100 <= priority <= 100:
        raise ImproperlyConfigured(
            f"a mail's priority must be an integer from -100 to 100, got {priority!r}"
        )
    backends = task_backends()
    if queue_name is None:
        queue_name = _default_queue(backends[0])
    for backend in backends:
        if not backend.queues or queue_name in backend.queues:
            return {"backend": backend.alias, "queue_name": queue_name, "priority": priority}
    known = ", ".join(sorted({name for backend in backends for name in backend.queues}))
    raise ImproperlyConfigured(
        f"a mail's queue_name must be one of the QUEUES in TASKS ({known}), got {queue_name!r}"
    )


def _default_queue(backend: Any) -> str:
    queues: list[str] = sorted(backend.queues)
    if not queues or "default" in queues:
        return "default"
    if len(queues) == 1:
        return queues[0]
    place = _SETTING if mailers() is None else "the OPTIONS of each queued mailer"
    raise ImproperlyConfigured(
        f'TASKS has no queue named "default", so mail needs a "queue_name" in {place}; '
        f"choose from {', '.join(queues)}"
    )
