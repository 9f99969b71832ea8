"""What a loader can see of its database, which decides whether its value may be stored.

``view`` defines the interface, and ``sessions`` implements it for SQLAlchemy.
``requests`` dates the rows that a web request has read.
``uncommitted`` words the warning about a transaction that has written.
"""
