"""The state, renewal and loss of a lease.

``api`` has the public classes, ``state`` has their state, and ``expiring`` has their deadline.
``renewer`` extends it. ``block`` implements ``with``, and ``scope`` detects that a holder has
ended. ``garbage`` finds the holders that only the garbage collector can end.
"""
