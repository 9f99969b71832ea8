"""Turn the application's values into bytes and keys, so that they come back unchanged.

``codec`` chooses a format, and ``values`` checks what msgpack does to a value. ``by_column`` keeps the
types that msgpack would change, and ``exact`` does so for data that every release must read. Both use
``classes``, ``instances``, ``orm_rows`` and ``columns``. ``detached_rows`` follows edits of a rebuilt row.
``hints`` resolves annotations, and ``call_keys`` builds a key from a call's arguments.
``partial_rows`` finds what an ORM row lacks. ``dates`` has the classes that a frozen clock replaces.
``declared_rows`` keeps a row's undeclared columns out of a cache. ``by_name`` describes the objects that
are rebuilt from a name, such as time zones.
"""
