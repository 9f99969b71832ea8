"""Run each job in a supervised child process.

The supervisor holds and renews the claims, and never runs a handler. Each child runs one job at a
time, so a crash or a kill affects exactly one job. A reaper process between the two ends the
subprocesses of a child.

A general-purpose process pool does not fit: a running job must receive its lease renewals, and a
child must keep one event loop from its start-up hooks to its shutdown hooks.
"""
