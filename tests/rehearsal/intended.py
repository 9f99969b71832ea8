"""The intended differences, by the commit of the older release."""

from rehearsal.comparison import ANY, Intended


def because(reason, case, observations):
    """Return one entry per observation, each with the value that the newer release must show."""
    return [Intended(case, name, reason, new) for name, new in observations.items()]


SINCE_0_8_0 = [
    *because(
        "Workers of uWSGI do not share their parent's connections and job ids.",
        "call_before_the_fork flask/*",
        {"failure: *": None, "log: *": None, "effects: mail": [1] * 8, "rows: *": ANY},
    ),
    *because(
        "Django saves a like once, and keeps its connection, however slow a receiver is.",
        "slow_signal_receiver django/*",
        {
            "failure: import_like *": None,
            "effects: mail": [1],
            "answers: import_like": ["[2, [True], [['TimeZone']]]"],
        },
    ),
    *because(
        "A script's drain() repeats a slow save with more time, instead of saving nothing.",
        "slow_save_in_a_script flask/*",
        {
            "failure: * drafts are saved": None,
            "effects: search": [2],
            "rows: drafts": [[0, "Hello"]],
        },
    ),
    *because(
        "A flush logs a warning when it repeats slow code with more time.",
        "slow_hook *",
        {"log: highest level": "WARNING"},
    ),
    *because(
        "A process that has only read does not save the site's likes without their hook.",
        "console_with_older_code */newest",
        {
            "rows: notifications": [[post, 1] for post in range(5)],
            "rows: scores": [[post, 1] for post in range(5)],
        },
    ),
    *because(
        "An identical send does not replace a retrying job, so an order is credited once.",
        "repeated_webhook */newest",
        {"rows: credits": [[0]]},
    ),
    *because(
        "A log handler that blocks or uses the ORM works, and does not stop the worker.",
        "blocking_log_handler django/*",
        {"failure: * mail happens": None, "rows: posts": ANY},
    ),
    *because(
        "A Django task with result_ttl=0 runs once.",
        "options_turned_off django/*",
        {"effects: mail": [1], "log: highest level": None},
    ),
    *because(
        "Reads on asyncpg see the tenant that a begin listener sets.",
        "tenant_per_transaction fastapi/*",
        {"failure: *": None, "rows: *": ANY},
    ),
    *because(
        "A hook that catches a lock timeout does not lose its write.",
        "hook_catches_its_errors *",
        {"rows: scores": [[0, 1]]},
    ),
    *because(
        "A touch() that fails in an outage keeps its entry.",
        "* f*/newest",
        {"answers: basket": ["['lamp']"]},
    ),
    *because(
        "Outbox batches stay within 3,999 arguments.",
        "large_outbox_batch flask/*",
        {"failure: * mail happens": None, "effects: mail": [600]},
    ),
    *because(
        "A flush that is stuck on the database logs a warning.",
        "database_hangs *",
        {"log: highest level": "WARNING"},
    ),
    *because(
        "An invalidation by an integer also removes the entry of that id as text.",
        "ids_as_text f*",
        {"answers: title": ["'Saved'"]},
    ),
    *because(
        "Without a flusher, each drain() subscribes, so that no reader saves its likes without "
        "their hook. The workload drains after every 100 likes.",
        "like */none",
        {"cpu: client, %": 116},
    ),
]

SLOW_REPORT = because(
    "One waiter takes over a load that outlasts its lease, and a warning advises a longer lease.",
    "slow_report django/*",
    {"effects: report": [2], "log: highest level": "WARNING"},
)

SINCE_0_10_1 = [
    *SLOW_REPORT,
    *because(
        "A deploy whose role may not create the tables of reactions skips them with a warning.",
        "deploy_without_ddl f*",
        {"log: highest level": "WARNING"},
    ),
    *because(
        "A delete_pattern() of other keys does not keep a load from being stored.",
        "unrelated_clear django/*",
        {"effects: ranking": [1]},
    ),
    *because(
        "After a deletion, a request has three loads of the key rejected, instead of all.",
        "one_key_in_each_row django/*",
        {"effects: exchange rate": [5]},
    ),
    *because(
        "An older outbox row does not overwrite a newer debounced job.",
        "direct_send_and_outbox *",
        {"effects: price 10": None, "effects: price 20": [1]},
    ),
]

SINCE_0_11_1 = [
    *because(
        "A request's fourth load may be outdated, so it expires after the request's age.",
        "one_key_in_each_row django/*",
        {"effects: exchange rate": [6]},
    ),
    *because(
        "A page does not keep the old value of a row that was edited during the request.",
        "edit_during_a_page *",
        {"answers: comments": ["'Edited'"]},
    ),
    *because(
        "Each lookup of an outdated transaction loads, because its value is no longer stored.",
        "edit_during_a_page flask/*",
        {"traffic: Redis commands": 260},
    ),
    *SLOW_REPORT,
    *because(
        "A flush gives way to a migration, and a page does not wait for it.",
        "migration_under_traffic *",
        {"failure: *": None},
    ),
    *because(
        "A committed like ends after commit_wait, before it can abort a migration.",
        "committed_like_during_a_migration *",
        {"failure: *": None, "status: like answers 200": None, "status: like answers 503": True},
    ),
    *because(
        "A reaction cache opens on an empty Redis.",
        "votes_on_an_empty_redis *",
        {"failure: *": None},
    ),
    *because(
        "An emoji that the connection cannot carry does not block other reactions.",
        "emoji_on_a_utf8_connection *",
        {"failure: save_reactions *": None},
    ),
    *because(
        "track_changes() leaves the other classes of a shared table alone.",
        "own_like_view *",
        {
            "status: add_heart_to_answer answers 200": True,
            "status: add_heart_to_answer answers 500 *": None,
            "log: highest level": None,
        },
    ),
]

SINCE_1_0_0_RC2 = because(
    "A rollback removes the value that its request has written through.",
    "view_fails_after_its_calls django/*",
    {"failure: native_title *": None},
)

SINCE_1_0_0 = [
    *because(
        "A page is not rebuilt from an entry that a running clear() has yet to remove.",
        "import_clears_nested_functions *",
        {"failure: offers gives a wrong answer": None},
    ),
    *because(
        "A load that nests checks once for a running clear(), which therefore records its end.",
        "nested_functions *",
        {
            "round trips: Redis per clear": 2,
            "round trips: Redis per load with a nested hit": 5,
            "round trips: Redis per load with a nested load": 7,
        },
    ),
    *because(
        "A background refresh has the language and the time zone of its request.",
        "translated_page *",
        {"failure: event gives a wrong answer": None},
    ),
    *because(
        "A refresh that outlasts its ASGI request returns its connection to the pool.",
        "pooled_asgi_site *",
        {
            "failure: timed out until the pool has its connections back": None,
            "failure: title answers 500 OperationalError": None,
        },
    ),
]

SINCE_1_1_0 = because(
    "One reader waits for a refresh whose late query asgiref has refused.",
    "sync_middleware_on_asgi *",
    {"failure: timed out until stock is refreshed": None},
)

SINCE_1_2_0 = because(
    "An async call makes its key in the request's thread, which has the tenant.",
    "tenants_on_asgi *",
    {"failure: tenant_page gives a wrong answer": None},
)

SINCE_1_3_0 = because(
    "A rollback removes a written value, although a listener has opened a second session.",
    "listener_opens_a_second_session *",
    {"failure: title gives a wrong answer": None},
)

SINCE_1_4_0 = [
    *because(
        "A row that is written to a function's key is converted to the declared class.",
        "row_for_a_public_schema *",
        {"failure: rename_with_row gives a wrong answer": None, "log: highest level": None},
    ),
    *because(
        "AsyncClient locks an async def under a plain decorator.",
        "lock_above_a_timer *",
        {"failure: *": None, "rows: posts": ANY},
    ),
]

INTENDED = {
    "c73e3b2": SINCE_0_8_0,
    "44a5e70": SINCE_0_10_1,
    "bb63716": SINCE_0_11_1,
    "ed7ac92": SINCE_1_0_0_RC2,
    "2315b6e": SINCE_1_0_0,
    "92ef938": SINCE_1_1_0,
    "7180c1e": SINCE_1_2_0,
    "d876200": SINCE_1_3_0,
    "3164bdb": SINCE_1_4_0,
}
