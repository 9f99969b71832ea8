"""An operations page for one namespace. ``create_app`` returns it as an ASGI application.

``app`` assembles ``pages`` and ``job_pages``, which read, and ``actions``, which write.
``reviewed_jobs`` connects a bulk action with its confirmation. ``access`` decides who may use them.
``monitor`` runs the queries of ``fencepost.operations``. ``blocking`` serves the same pages
without an event loop, for Django's admin.
"""

try:
    from fencepost.dashboard.app import create_app
except ModuleNotFoundError as error:
    raise ModuleNotFoundError(f"{error}; install the dashboard extra", name=error.name) from error

__all__ = ["create_app"]
