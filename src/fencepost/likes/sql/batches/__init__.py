"""Statements that take all rows of a batch as parameters, for reads and for writes.

``postgres`` passes arrays, and ``sqlite`` passes JSON. Other databases use IN lists and ``executemany``.
"""
