"""Turn the application's values into bytes and keys, so that they come back unchanged.

``codec`` chooses a format, and ``values`` checks what that format does to a value. ``exact`` keeps
the types that msgpack would change, with the help of ``instances``, ``orm_rows`` and ``columns``.
``hints`` resolves annotations, and ``call_keys`` builds a key from a call's arguments.
``partial_rows`` finds what an ORM row lacks. ``dates`` has the classes that a frozen clock replaces.
``addresses`` represents URLs and IP addresses in a key. ``declared_rows`` keeps a row's undeclared
columns out of a cache.
"""
