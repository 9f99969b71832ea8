"""An optional app that shows the dashboard in Django's admin. It needs the ``dashboard`` extra.

``models`` gives the dashboard its permissions, and ``admin`` serves its pages. ``stores`` reads the
outbox and writes the admin's log. ``tenants`` warns of tenants that the dashboard cannot tell apart.
"""
