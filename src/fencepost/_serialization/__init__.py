"""Turn the application's values into bytes and keys, so that they come back unchanged.

``codec`` chooses a format, and ``values`` checks what msgpack does to a value. ``by_column`` keeps the
types that msgpack would change, and ``exact`` does so for data that every release must read. Both use
``classes``, ``instances``, ``columns`` and ``rows``, which handles the rows of an ORM.

``hints`` resolves annotations, and ``call_keys`` builds a key from a call's arguments. ``dates`` has the
classes that a frozen clock replaces. ``by_name`` describes the objects that are rebuilt from a name, such
as time zones. ``functions`` describes a function's code and the values that it holds.
"""
