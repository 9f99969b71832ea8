"""The implementations that the races compare. Step docstrings appear in the lab's output.

``cache``, ``jobs`` and ``quorum`` each have a common design and fencepost's. For likes, those are
``likes_baseline`` and ``likes``. ``base`` has what all share.
"""
