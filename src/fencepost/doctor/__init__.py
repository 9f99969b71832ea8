"""Read-only checks of a deployment, for ``fencepost doctor``.

Every check returns ``findings``. ``deployment`` visits each primary, ``node`` reads its settings,
and ``server`` judges them. ``permissions`` checks commands, and ``eviction``, ``budgets`` and
``key_sizes`` examine memory. ``journals`` looks for changes that are not being saved, and
``work`` for jobs and lock waiters that are not moving. ``masking`` removes secrets from their errors.

``database`` checks SQL against ``schemas``. ``exposure`` looks for tables that an HTTP API exposes,
``table_sizes`` estimates their sizes, and ``outbox`` finds undelivered rows. ``waits`` limits how
long these wait for a lock or an answer.

``report`` selects and formats the findings, for the command line and for Django.
"""
