"""Read-only checks of a deployment, for ``fencepost doctor``.

Every check returns ``findings``. ``deployment`` visits each primary, ``node`` reads its settings,
and ``server`` judges them. ``permissions`` checks commands, and ``eviction``, ``budgets`` and
``key_sizes`` examine memory. ``journals`` looks for changes that are not being saved.

``database`` checks SQL against ``schemas``. ``exposure`` looks for tables that an HTTP API exposes,
and ``table_sizes`` estimates their sizes.
"""
