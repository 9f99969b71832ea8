"""The race demonstrations, in display order.

``cache_loads`` and ``cache_writes`` concern caches, ``likes`` and ``like_workers`` concern likes,
and ``jobs`` concerns queues. ``paused_holder`` and ``quorum`` concern locks. In
``lost_reply``, a request is sent twice.
"""

from fencepost.testing.lab.stories import (
    cache_loads,
    cache_writes,
    jobs,
    like_workers,
    likes,
    lost_reply,
    paused_holder,
    quorum,
)

STORIES = {
    story.name: story
    for story in (
        *likes.STORIES,
        *like_workers.STORIES,
        lost_reply.STORY,
        *cache_loads.STORIES,
        *cache_writes.STORIES,
        jobs.LATE_ACK,
        paused_holder.STORY,
        *quorum.STORIES,
        *jobs.STORIES,
    )
}
