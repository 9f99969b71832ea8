"""Store the rows of SQLAlchemy, SQLModel and Django.

``orm_rows`` takes a row apart and rebuilds it, and ``partial_rows`` finds the attributes that it lacks.
``declared_rows`` keeps a row's undeclared columns out of a cache. ``detached_rows`` notices an edit of a rebuilt row.

``django_rows`` pickles Django's instances and querysets, and ``django_copies`` refuses a whole ``save()`` of a copy.
"""
