"""The private state of other libraries, and fencepost's patches of them.

``django`` and ``sqlalchemy`` have a folder each. ``drivers`` covers the database drivers, and ``queries``
cancels their statements. ``anyio``, ``asyncio``, ``atexit`` and ``flask`` cover their namesakes.
Nothing here imports a feature of fencepost. PATCHES.md lists each patch with its reason, and
``tests/libraries`` fails if a library renames a private name.
"""
