"""Keeps counts and pages right when the application writes through SQLAlchemy.

Everything is seen as a statement, whether a flush, a relationship or the application has written
it. ``writes`` passes each write to the ``followers`` of its table, and ``statements`` finds its
rows. What it has changed is noted in the transaction's ledger, which ``moves`` the counts just before
the commit, and updates Redis after it.
"""

from fencepost import _lazy
from fencepost.likes.following import writes
from fencepost.likes.following.followers import follow

__all__ = ["follow"]
_lazy.import_now(writes)
