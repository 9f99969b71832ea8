"""Store the rows of SQLAlchemy and SQLModel.

``orm_rows`` takes a row apart and rebuilds it, and ``partial_rows`` finds the attributes that it lacks.
``declared_rows`` keeps a row's undeclared columns out of a cache. ``detached_rows`` notices an edit of a rebuilt row.
"""
