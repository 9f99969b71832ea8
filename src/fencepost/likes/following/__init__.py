"""Keeps counts and pages right when the application writes through SQLAlchemy.

Everything is seen as a statement, whether a flush, a relationship or the application has written it.
``listener`` passes each write to the ``followers`` of its table, and ``statements`` finds its rows.
``writes`` reads what it has changed, and notes that in the transaction's ``ledger``. The ledger moves
the counts just before the commit, and updates Redis after it.
"""

from fencepost import _lazy
from fencepost.likes.following import listener
from fencepost.likes.following.followers import follow

__all__ = ["follow"]
_lazy.import_now(listener)
