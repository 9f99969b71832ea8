"""Optional adapters for frameworks and monitoring systems. Each has its own extra.

``django``, ``fastapi`` and ``flask`` adapt web frameworks. ``sqlalchemy`` follows a session's
commits, and ``alembic`` supports migrations. ``prometheus`` and ``opentelemetry`` export the
measurements of ``_metrics``.
"""
