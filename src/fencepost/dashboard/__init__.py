"""An operations page for one namespace. ``create_app`` returns it as an ASGI application.

``app`` assembles ``pages``, ``job_pages`` and ``cache_page``, which read, and ``actions``, which write.
``notices`` has the texts of their results, and ``reviewed_jobs`` connects a bulk action with its
confirmation. ``access`` decides who may use them. ``monitor`` runs the queries of
``fencepost.operations``.

``blocking`` serves the same pages without an event loop, for Django's admin. ``site`` describes what
the admin adds to them, which ``outbox`` and ``action_log`` show.
"""

try:
    from fencepost.dashboard.app import create_app
except ModuleNotFoundError as error:
    raise ModuleNotFoundError(f"{error}; install the dashboard extra", name=error.name) from error

__all__ = ["create_app"]
