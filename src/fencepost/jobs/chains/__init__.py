"""Run jobs in stages. A chain is an ordinary job that sends a stage, and snoozes until it has ended.

These properties hold under pauses, crashes and lost replies, as long as the server keeps its data:

1. No stage starts early. The chain counts nothing, and decides only by the stored states of its steps.
2. No step is sent twice. Its id is fixed, and the server drops a send whose id has a job or a
   result. A result stays for ``RESULT_TTL``, until the chain has saved a position beyond it.
   Only a replay deletes one, if it cannot become ``PREVIOUS``.
3. ``on_failure`` is sent once per failure. The chain first saves its decision to fail, and the id of
   that job contains the number of the failure.
4. The chain ends. The worker of a stage's last step wakes it, but that only saves time, because the
   chain also wakes by itself.

The position is part of the chain's record, which only the current claim can replace.

``task`` encodes a chain as a ``plan``, and ``run`` is one of its attempts. ``steps`` reads and changes
the jobs of a stage. ``results`` decodes what they have returned, and ``adapter`` passes that on. ``wake``
and ``cancel`` act on a chain from outside. The worker's part is in ``worker/chains.py``.
"""
