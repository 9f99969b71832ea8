"""The simulated environment in which the explorer runs protocols.

``scenario`` is the input, and ``world`` is the state. ``port`` suspends a protocol before each
operation, and ``fanout`` does so for a quorum. ``environment`` adds events such as expiry, and
``play`` runs one chosen interleaving.
"""
