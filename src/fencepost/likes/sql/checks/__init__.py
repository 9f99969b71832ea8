"""Compares the database with what a like cache expects.

``audit`` compares count columns with rows, and repairs them. ``access`` examines privileges,
indexes and settings, for ``check()`` and for the first opening of a shard. ``faults`` finds what
would make every read or every like raise.
"""
