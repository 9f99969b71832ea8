"""An optional app that shows the dashboard in Django's admin. It needs the ``dashboard`` extra.

``models`` gives the dashboard its permissions, and ``admin`` serves its pages. ``tenants`` keeps
them from a tenant's staff.
"""
