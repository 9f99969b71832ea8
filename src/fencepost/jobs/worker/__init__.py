"""Workers that claim and run jobs.

``loop`` polls, ``attempts`` and ``execution`` run the claims, ``renewer`` renews their leases, and
``outcome`` turns a result into a verdict. ``restart`` replaces a process that has a hung thread.
Without work, an idle check in ``maintenance`` replaces each timed
poll. A new kind of work for ``turn.lua`` must therefore be visible to that check too.

``api`` has the public workers, which share ``connections`` and ``slots``, and stop on ``signals``.
``sorter`` computes the limits of jobs, and ``maintenance`` enqueues scheduled runs and recovers
orphans. ``chains`` advances chains, and wakes them.

``time_limits`` stops a slow handler and reports a blocking one, and ``attempts``
finds one that kills its worker. ``reporting`` counts and logs activity, and ``tracebacks``
shortens a failure's traceback. ``django_caches`` gives jobs their cache connections.
"""
