"""The private state of other libraries, and fencepost's patches of them.

``django`` and ``sqlalchemy`` have a folder each. ``drivers`` covers the database drivers, and ``anyio``,
``asyncio`` and ``flask`` their namesakes. Nothing here imports a feature of fencepost.
ARCHITECTURE.md lists each patch with its reason.
"""
