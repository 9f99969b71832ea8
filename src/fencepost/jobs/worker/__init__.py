"""Workers that claim and run jobs.

``loop`` polls, ``attempts`` and ``execution`` run the claims, ``renewer`` renews their leases, and
``outcome`` turns a result into a verdict. ``restart`` replaces a process that has a hung thread,
and ``queries`` cancels its SQL. Without work, the plain commands of ``idle`` replace each timed
poll. A new kind of work for ``turn.lua`` must therefore be visible to that check too.
"""
