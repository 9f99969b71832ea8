"""The race demonstrations, in display order."""

from __future__ import annotations

from fencepost.testing.lab.stories import (
    cache_loads,
    cache_writes,
    jobs,
    late_ack,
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
        late_ack.STORY,
        paused_holder.STORY,
        *quorum.STORIES,
        *jobs.STORIES,
    )
}
