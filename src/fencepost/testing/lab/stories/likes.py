"""Races between a like, its queued write and the cached set of likers."""

from collections.abc import Callable
from dataclasses import replace

from fencepost._core.port import run_sync
from fencepost.client import Client
from fencepost.errors import Refused
from fencepost.testing.lab import story
from fencepost.testing.lab.designs.likes import BaselineLikes, FencepostLikes
from fencepost.testing.sim.play import Play

Likes = BaselineLikes | FencepostLikes


def _set_columns(
    scene: Callable[[story.Stage, bool], story.Scene], plain: str, fixed: str
) -> list[story.Column]:
    """Return the set-based design, without and with a sentinel member, and a schedule for each."""
    return [
        story.usual(
            "original", "a set of likers and a queue", plain, lambda stage: scene(stage, False)
        ),
        story.fix(
            "sentinel", "a set with a sentinel member", fixed, lambda stage: scene(stage, True)
        ),
    ]


def _columns(
    scene: Callable[[Likes], story.Scene],
    *users: str,
    plain: str,
    fixed: str = "",
    journal: str,
    title: str,
    warm: bool = True,
) -> tuple[story.Column, ...]:
    """Return columns that run the same scene on each design.

    Args:
        scene: Creates the actors and the check for a design.
        users: The users who initially like the item.
        plain: The schedule for the set-based design.
        fixed: The schedule for the design with a sentinel member, if it differs.
        journal: The schedule for fencepost.
        title: A description of how fencepost avoids the race.
        warm: Whether the item starts in the cache.
    """

    def baseline(stage: story.Stage, sentinel: bool) -> story.Scene:
        return scene(BaselineLikes(stage, *users, sentinel=sentinel, warm=warm))

    return (
        *_set_columns(baseline, plain, fixed or plain),
        story.ours(title, journal, lambda stage: scene(FencepostLikes(stage, *users, warm=warm))),
    )


def _page_shows(expected: tuple[bool, int], success: str, failure: str) -> story.Check:
    """Return a check of the page's like state and count, which ``failure`` may quote."""

    def check_result(play: Play) -> story.Verdict:
        liked, count = shown = play.result("page")
        state = "liked" if liked else "not liked"
        return story.verdict(shown == expected, success, failure.format(state=state, count=count))

    return check_result


def _last_unlike(design: Likes) -> story.Scene:
    check_result = _page_shows(
        (False, 0),
        "the page shows the item as not liked, with 0 likes",
        "the page shows '{state}' and a count of {count}: the unlike is undone",
    )
    return design.scene(check_result, ann=design.click("ann", False), page=design.page("ann"))


LAST_UNLIKE = story.Story(
    name="last-unlike",
    title="The last unlike is undone",
    sense=(
        "A user removes an item's only like, and Redis deletes the empty set. The next reader "
        "sees a cache miss and reloads from the database. The unlike has not arrived there yet, "
        "so the like reappears."
    ),
    columns=_columns(
        _last_unlike,
        "ann",
        plain="ann.exists ann.unlike page.exists page.select page.fill page.show",
        fixed="ann.exists ann.unlike page.exists page.show",
        journal="ann.set page.mget",
        title="state, count and journal in one script",
    ),
)


def _expired_unlike(design: Likes) -> story.Scene:
    check_result = _page_shows(
        (False, 1),
        "ann's page shows the item as not liked, with 1 like",
        "ann's page shows her like and a count of {count}, although SQL has her unlike",
    )
    return design.scene(
        check_result,
        ann=design.click("ann", False),
        world=design.steps("expire"),
        ben=design.page("ben"),
        worker=design.worker(),
        page=design.page("ann"),
    )


EXPIRED_UNLIKE = story.Story(
    name="expired-unlike",
    race="R1",
    title="The cache expires while an unlike is queued",
    sense=(
        "The cache is rebuilt from the database before the queued unlike arrives there. The "
        "worker then deletes the row, but the rebuilt set keeps the like until it expires."
    ),
    columns=_columns(
        _expired_unlike,
        "ann",
        "ben",
        plain="ann.exists ann.unlike world.expire ben.exists ben.select ben.fill ben.show "
        "worker.pop worker.apply page.exists page.show",
        journal="ann.set world.expire ben.mget ben.watch ben.begin ben.claim ben.commit ben.ack "
        "ben.mget ben.watch ben.snapshot ben.lrange ben.store ben.mget page.mget",
        title="flush the journal before reloading",
    ),
)


def _expired_like(design: Likes) -> story.Scene:
    check_result = _page_shows(
        (True, 2),
        "cid's page shows the item as liked, with 2 likes",
        "cid's acknowledged like is missing, and the count is {count}",
    )
    cid, page = design.click("cid", True), design.page("cid")
    return design.scene(check_result, cid=cid, world=design.steps("expire"), page=page)


EXPIRED_LIKE = story.Story(
    name="expired-like",
    race="R2",
    title="The cache expires while a like is queued",
    sense=(
        "The like is acknowledged but still queued, so a rebuild from the database misses it. The"
        " user sees the item as not liked and clicks again, which queues a duplicate event."
    ),
    columns=_columns(
        _expired_like,
        "ann",
        plain="cid.exists cid.like world.expire page.exists page.select page.fill page.show",
        journal="cid.set world.expire page.mget page.watch page.begin page.claim page.commit page.ack "
        "page.mget page.watch page.snapshot page.lrange page.store page.mget",
        title="flush the journal before reloading",
    ),
)


def _late_fill(design: Likes) -> story.Scene:
    check_result = _page_shows(
        (True, 2),
        "ben's page shows the item as liked, with 2 likes",
        "the late fill overwrote ben's like, and the count is {count}",
    )
    ben, page = design.click("ben", True), design.page("ben")
    return design.scene(check_result, slow=design.page("ann"), ben=ben, page=page)


LATE_FILL = story.Story(
    name="late-fill",
    race="R3",
    title="A slow rebuild overwrites a newer like",
    sense=(
        "A reader loads from the database and pauses. Another user rebuilds the cache and likes "
        "the item. The first reader then fills the cache with its old snapshot, which erases the "
        "acknowledged like."
    ),
    columns=_columns(
        _late_fill,
        "ann",
        plain="slow.exists slow.select ben.exists ben.select ben.fill ben.like "
        "slow.fill slow.show page.exists page.show",
        journal="slow.mget slow.watch slow.snapshot ben.set ben.begin ben.statuses ben.fill ben.set "
        "slow.lrange slow.store slow.mget page.mget",
        title="a load applies the likes that it missed",
        warm=False,
    ),
)


def _evicted_queue(stage: story.Stage, sentinel: bool) -> story.Scene:
    design = BaselineLikes(stage, sentinel=sentinel)
    return design.scene(
        lambda play: story.verdict(
            play.result("page") == (True, 1) and stage.rows(design.item) == {"ann"},
            "ann's like is in the database",
            "ann's acknowledged like was lost without an error",
        ),
        ann=design.click("ann", True),
        world=design.steps("evict", "expire"),
        worker=design.worker(),
        page=design.page("ann"),
    )


def _evicting_server(stage: story.Stage) -> story.Scene:
    design, setting = FencepostLikes(stage, opened=False), "maxmemory-policy"
    stage.redis.config_set(setting, "allkeys-lru")
    stage.callback(stage.redis.config_set, setting, "noeviction")

    def like() -> None:  # The client's own transport checks the policy.
        with Client.from_url(stage.url) as client:
            run_sync(design.click("ann", True)(client.port))  # type: ignore[arg-type]

    def check_result(play: Play) -> story.Verdict:
        try:
            play.result("ann")
        except Refused as error:
            return story.Verdict(
                not design.has_pending("ann"), f"refused before anything was acknowledged: {error}"
            )
        return story.Verdict(False, "a like was acknowledged on a server that may evict it")

    return replace(
        design.scene(check_result, ann=lambda io: io.call(like)),
        picture=lambda: {"policy": stage.redis.config_get(setting)[setting], **design.picture()},
    )


_EVICTION = "ann.exists{} ann.like world.evict worker.pop world.expire page.exists page.select page.fill page.show"


LOST_QUEUE = story.Story(
    name="lost-queue",
    race="R25",
    title="The queue is evicted",
    sense=(
        "Under allkeys-lru, a full server can evict the queue with all of its pending events. The"
        " cached set hides the loss until it expires."
    ),
    columns=(
        *_set_columns(
            _evicted_queue, _EVICTION.format(" ann.select ann.fill"), _EVICTION.format("")
        ),
        story.ours(
            "check the eviction policy before accepting likes", "ann.like", _evicting_server
        ),
    ),
)


STORIES = (LAST_UNLIKE, EXPIRED_UNLIKE, EXPIRED_LIKE, LATE_FILL, LOST_QUEUE)
