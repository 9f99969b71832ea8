"""The intended differences, by the commit of the older release. README.md shows an entry."""

from rehearsal import deploys, habits  # noqa: F401 (the imports register the scenarios)
from rehearsal.comparison import Intended
from rehearsal.scenario import SCENARIOS


def listed(case, reason, values):
    """Return an entry for each observation in ``values``, with the newer release's value."""
    return [Intended(case, name, reason, new=value) for name, value in values.items()]


def post_rows(scenario, liked, count):
    """Return a scenario's rows of posts, of which the first ``liked`` have ``count`` likes."""
    posts = enumerate(SCENARIOS[scenario].posts)
    return [[number, count if number < liked else 0, f"Post {post}"] for number, post in posts]


# This excuses only failures of the older release, because those of the newer one cannot be listed.
NO_FAILURE = {"failure: *": None}
FOUR_LIKES = [[number, 1] for number in range(4)]

SINCE_2_0 = [
    *listed(
        "redis_with_stock_settings *",
        "Likes work on a server without an append-only file.",
        NO_FAILURE
        | dict.fromkeys(("rows: likes", "rows: notifications", "rows: scores"), FOUR_LIKES)
        | {"rows: posts": post_rows("redis_with_stock_settings", liked=4, count=1)},
    ),
    *listed(
        "commit_after_the_view *",
        "A job that is sent in a transaction starts after the commit.",
        {"effects: index of a paid post": [1], "effects: index of an unpaid post": None},
    ),
    *listed(
        "helper_with_its_own_session flask",
        "A second block's read in another session raises Refused, instead of paying twice.",
        {
            "log: highest level": "ERROR",
            "rows: credits": [],
            "status: pay_with_helper answers 200": None,
            "status: pay_with_helper answers 500 Refused": True,
        },
    ),
    *listed(
        "login_after_a_password_change *",
        "A commit leaves a value that its request has set after invalidating a tag.",
        NO_FAILURE,
    ),
    *listed(
        "service_with_a_logger_and_a_lazy_client flask",
        "A template can omit a self that holds a logger and a cached property.",
        NO_FAILURE | {"effects: rate": [1]},
    ),
    *listed(
        "app_factory flask",
        "The processes share the result of a closure over a constant.",
        {"effects: home": [1]},
    ),
    *listed("seed_script django", "An import no longer doubles the counts.", NO_FAILURE),
    *listed(
        "two_users_like_the_same_two_posts flask",
        "Two transactions that insert likes no longer deadlock.",
        NO_FAILURE
        | {
            "rows: likes": [[0, 1], [0, 2], [1, 1], [1, 2]],
            "rows: posts": post_rows("two_users_like_the_same_two_posts", liked=2, count=2),
        },
    ),
    *listed(
        "result_with_a_parsed_time flask",
        "A time with a zone of dateutil is cached.",
        {"effects: deadline": [1], "log: highest level": None},
    ),
    *listed(
        "result_of_a_serializer django",
        "A serializer's data is cached.",
        {"effects: serializer": [1], "log: highest level": None},
    ),
    *listed(
        "cached_route_sets_its_status fastapi",
        "A cached route no longer loses its status.",
        NO_FAILURE,
    ),
    *listed(
        "command_warms_several_languages django",
        "Each language gets its own result.",
        NO_FAILURE | {"effects: weekday": [2]},
    ),
    *listed(
        "keyed_job_sends_its_next_page *",
        "A keyed job can send its own key with other arguments.",
        NO_FAILURE | {"effects: page": [3]},
    ),
    *listed(
        "job_fails_before_its_release *",
        "A lease that a job has dropped expires.",
        NO_FAILURE | {"effects: feed": [1]},
    ),
    *listed(
        "import_under_type_checking flask",
        "A job's UUID needs no annotation.",
        NO_FAILURE | {"effects: invitation for a UUID": [1]},
    ),
]
INTENDED: dict[str, list[Intended]] = {"9f89fa79": SINCE_2_0}
