"""An optional app whose schedules are rows, so that the site and its admin can change them.

``models`` has the one model, and ``timing`` computes its run times. ``site_tasks`` finds the tasks
that a row may name. ``tasks`` looks for due rows every minute, and ``runs`` sends their tasks.
``admin`` and ``forms`` edit the rows. Django also loads ``apps`` and ``migrations``.
"""
