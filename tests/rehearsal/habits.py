"""What ordinary applications do while their servers are healthy."""

import statistics
import time
from concurrent.futures import ThreadPoolExecutor

from sqlalchemy import make_url

from campus.proxies import pgbouncer
from rehearsal.scenario import concurrently, scenario
from rehearsal.servers import MAX_CONNECTIONS, mariadb_database

WAIT_FOR_A_BLOCKED_STATEMENT = """DO $$ BEGIN
    FOR i IN 1..1000 LOOP
        EXIT WHEN EXISTS (
            SELECT FROM pg_locks WHERE NOT granted AND pg_backend_pid() = ANY(pg_blocking_pids(pid))
        );
        PERFORM pg_sleep(0.01);
    END LOOP;
    PERFORM pg_sleep(0.1);
END $$"""


def browse(run, users):
    def visit(user):
        for post in run.posts[:10]:
            run.call("title", post, expect=f"Post {post}")
            run.call("like", post, user, expect=True)

    concurrently(visit, range(1, users + 1))
    run.call("page", run.posts[:10], 1, expect=[[users, True]] * 10)


@scenario()
def browsing(run):
    """Visitors make enough requests for a web process to be recycled."""
    browse(run, users=4)
    concurrently(lambda post: run.call("title", post, expect=f"Post {post}"), run.posts * 16)
    run.settle()
    run.call("like", run.post, 1, False)
    run.call("page", run.posts, 1)
    run.call("order", run.post)
    run.attempt("like", 999_999, 1)


@scenario()
def editing(run):
    """A loader uses the request's transaction, which commits or rolls back."""
    run.call("detail", run.post, 1)
    run.call("rename", run.post, "Saved")
    run.call("title", run.post, expect="Saved")
    run.call("rename", run.post, "Rolled back", False)
    run.call("title", run.post, expect="Saved")


@scenario("django")
def view_fails_after_its_calls(run):
    """A view likes a post and writes through a cache in a transaction. The second one rolls back."""
    run.call("rename_and_like", run.post, "Saved", 1, True)
    run.call("native_title", run.post, expect="Saved")
    run.call("rename_and_like", run.post, "Rolled back", 2, False)
    run.call("native_title", run.post, expect="Saved")
    run.call("page", [run.post], 2, expect=[[2, True]])


@scenario("flask")
def session_commits_after_a_write(run):
    """The second view catches an SQL error, so PostgreSQL answers its commit with a rollback."""
    run.call("rename_through_cache", run.post, "Saved", False)
    run.call("title", run.post, expect="Saved")
    run.call("rename_through_cache", run.post, "Rolled back", True)
    run.call("title", run.post, expect="Saved")


@scenario("flask")
def listener_opens_a_second_session(run):
    run.call("rename_with_history", run.post, "Saved", True)
    run.call("title", run.post, expect="Saved")
    run.call("rename_with_history", run.post, "Rolled back", False)
    run.call("title", run.post, expect="Saved")


@scenario("flask")
def row_for_a_public_schema(run):
    run.call("rename_with_row", run.post, "Saved", expect={"title": "Saved"})


@scenario("fastapi")
def lock_above_a_timer(run):
    concurrently(lambda _: run.call("append_under_timed_lock", run.post, expect=None), range(3))
    run.call("title", run.post, expect=f"Post {run.post}!!!")


@scenario()
def ids_as_text(run):
    run.call("title", str(run.post), expect=f"Post {run.post}")
    run.call("rename", run.post, "Saved")
    run.call("title", str(run.post))
    run.attempt("like", str(run.post), "1")
    run.call("like", run.post, 1)
    run.call("page", [run.post], 1)


@scenario()
def shared_pool(run):
    """Each request holds its SQL connection while it misses the cache."""
    concurrently(
        lambda post: run.call("detail", post, 1, expect=[f"Post {post}"] * 2 + [0]), run.posts
    )


@scenario()
def concurrent_misses(run):
    concurrently(lambda _: run.call("report", run.post), range(8))


@scenario("django", "fastapi")
def slow_report(run):
    """A report takes 12 s to build, and twenty requests miss it together."""
    run.servers.redis_proxy.limit = 4 * MAX_CONNECTIONS  # Each thread may use a connection.
    run.restart(threads=20)
    concurrently(
        lambda _: run.call("slow_report", run.post, expect=run.post), range(20), threads=20
    )
    run.stop()
    run.servers.redis_proxy.limit = MAX_CONNECTIONS


@scenario()
def monitored_misses(run):
    """Sentry listens to the statements of each miss. The median leaves out background work."""
    proxy = run.servers.database_proxy

    def round_trips(post):
        before = proxy.statements
        run.call("like_count", post, 1, expect=0)
        return proxy.statements - before

    run.observed["round trips: SQL per miss"] = statistics.median_low(map(round_trips, run.posts))


@scenario()
def unrelated_clear(run):
    """Another request clears other keys during a slow load."""
    with run.during("ranking", run.post):
        run.call("clear_feeds")
    run.call("ranking", run.post)


@scenario("flask", "fastapi")
def nested_functions(run):
    """A cached offer calls a cached price of the same cache."""

    def round_trips(name, *arguments, expect):
        """Leave out background work, and the pages of a scan, which depend on the other keys."""
        with run.servers.redis_proxy.recording() as trips:
            run.call(name, *arguments, expect=expect)
        return sum(b"catalog" in each and b"\r\nSCAN\r\n" not in each for each in trips)

    def offer(post):
        return round_trips("offers", [post], expect=["0 EUR"])

    first, second = run.posts[:10], run.posts[10:]
    counts = {
        "clear": [round_trips("clear_catalog", expect=None) for _ in range(20)],
        "plain load": [round_trips("price", post, expect=0) for post in first],
        "load with a nested hit": [offer(post) for post in first],
        "load with a nested load": [offer(post) for post in second],
        "hit": [offer(post) for post in run.posts],
    }
    for name, values in counts.items():
        # A pipeline can reach the proxy in several pieces, which only ever adds to a count.
        run.observed[f"round trips: Redis per {name}"] = min(values)


@scenario("flask", "fastapi")
def import_clears_nested_functions(run):
    """An import changes all prices and calls ``clear()``, while a visitor reads the offers."""
    run.call("offers", run.posts, expect=["0 EUR"] * len(run.posts))
    with run.servers.sessions(50_000), run.deployment.console() as script:
        for price in (1, 2, 3):
            run.servers.sql("UPDATE posts SET price = %s WHERE id = ANY(%s)", price, run.posts)
            with ThreadPoolExecutor(1) as pool:
                clearing = pool.submit(run.call, "clear_catalog", expect=None, to=script)
                while not clearing.done():
                    if error := run.request("offers", run.posts).get("error"):
                        run.fail(f"offers answers {error}")
            clearing.result()
            run.call("offers", run.posts, expect=[f"{price} EUR"] * len(run.posts))
    run.ignore_effects("offer", "price lookup")


def refresh(run, name, post, *arguments, stale):
    """Edit a post, and read its expired entry. The refresh goes on after that request has ended."""
    run.servers.sql("UPDATE posts SET title = 'Edited' WHERE id = %s", post)
    run.call(f"expire_{name}", post, *arguments, expect=None)
    loads = run.effects()[name, post]
    with run.service(name, "hanging"):
        run.call(name, post, *arguments, expect=stale)
        run.wait_for_effect(name, post, times=loads + 1)
        time.sleep(0.5)  # Django ends a request after it has sent the response.
    run.until(
        f"{name} is refreshed", lambda: run.request(name, post, *arguments).get("value") != stale
    )


@scenario("django")
def translated_page(run):
    """A page depends on the active language and time zone, and is refreshed in the background."""
    visitors = {("de", "Europe/Berlin"): "Montag 13:00", ("fr", "America/Cayenne"): "lundi 09:00"}
    for post, (visitor, opening) in zip(run.posts, visitors.items(), strict=False):
        page = f"Post {post}: {opening}"
        run.call("event", post, *visitor, expect=page)
        refresh(run, "event", post, *visitor, stale=page)
        run.call("event", post, *visitor, expect=f"Edited: {opening}")


@scenario("django")
def pooled_asgi_site(run):
    """Async views use Django's connection pool, and so do the refreshes of their async loader."""
    run.restart(asgi=True, pool_size=2)
    for post in run.posts[:2]:
        run.call("stock", post, expect=f"Post {post}")
        refresh(run, "stock", post, stale=f"Post {post}")
        run.call("stock", post, expect="Edited")
    run.until(
        "the pool has its connections back",
        lambda: run.request("borrowed_connections").get("value") == 0,
        timeout=10,
    )
    run.call("title", run.post, expect="Edited")


@scenario("django")
def sync_middleware_on_asgi(run):
    """An async loader queries after its request has ended, behind one sync-only middleware."""
    run.restart(asgi=True, sync_middleware=True)
    run.ignore_effects("stock")
    run.call("stock", run.post, expect=f"Post {run.post}")
    refresh(run, "stock", run.post, stale=f"Post {run.post}")


@scenario("django")
def tenants_on_asgi(run):
    """An async view caches a page, and ``KEY_FUNCTION`` reads the tenant of the connection."""
    run.restart(asgi=True, tenants=True)
    for tenant in ("acme", "globex"):
        run.call("tenant_page", run.post, tenant, expect=tenant)


@scenario("django")
def one_key_in_each_row(run):
    """An invoice asks for one key in each of 500 rows, and another request deletes that key."""
    with run.during("invoice", run.post):
        run.call("delete_exchange_rate", run.post)


@scenario("django", "flask")
def edit_during_a_page(run):
    """A view with arguments as text reads a row, and then looks it up for each of 20 comments."""
    started = time.monotonic()
    with run.during("comments", str(run.post), expect=f"Post {run.post}"):
        run.call("edit_author", run.post, "Edited")
    # Django may keep the old value for the request's age, and at least for a second.
    time.sleep(time.monotonic() - started + 2)
    run.call("comments", str(run.post))


@scenario("flask", "fastapi")
def closure_per_request(run):
    for post in run.posts[:4] * 10:
        run.call("preview", post, expect=post)


@scenario("flask", "fastapi")
def client_per_task(run):
    """The tasks would use up the server's connections if a closed client kept one."""
    for post in run.posts:
        run.call("send", "thumbnail", post, expect=None)
        run.wait_for_effect("thumbnail", post)


@scenario("flask", "fastapi")
def direct_send_and_outbox(run):
    """A debounced task is sent directly, before an older outbox row of it is delivered."""
    run.call("change_price_twice", run.post)
    run.wait_for_effect("price", run.post)


@scenario()
def locking(run):
    concurrently(lambda _: run.call("append_under_lock", run.post), range(8))


@scenario("django")
def sessions_and_rate_limits(run):
    run.call("sign_in", 7, expect=7)
    concurrently(lambda _: run.attempt("count_request", run.post), range(20))
    run.call("count_request", run.post, expect=21)
    for timeout in (None, 0):
        run.call("fill_basket", run.post, timeout)
        run.call("basket", run.post)


@scenario("django")
def likes_through_the_orm(run):
    """A double click meets the unique key, a like is deleted, and a user leaves."""
    run.call("page", [run.post], 1)
    for user in (1, 1, 2, 100):
        run.call("create_like", run.post, user)
    run.call("delete_like", run.post, 2)
    run.call("delete_user", 100)
    run.call("page", [run.post], 1, expect=[[1, True]])


@scenario("flask")
def own_like_view(run):
    """The site's view writes the likes, and the likes of posts and answers share a table."""
    run.restart(own_like_view=True)
    for name, user, count in (("add_heart", 1, 1), ("upsert_heart", 2, 2), ("delete_heart", 1, 1)):
        run.call(name, run.post, user, expect=None)
        run.call("heart_count", run.post, expect=count)
    run.attempt("add_heart_to_answer", run.post, 3)
    run.call("heart_count", run.post, expect=1)


@scenario()
def voting(run):
    """A vote is a boolean in Django and text in Flask. In FastAPI, 0 means up."""
    run.restart_with_votes()
    posts = run.posts[:5]

    def visit(user):
        for post in posts:
            run.attempt("vote", post, user, "up")

    concurrently(visit, range(1, 5))
    run.settle()
    for _ in range(2):  # A double click changes nothing.
        run.call("vote", run.post, 1, "down", expect=[3, 1, "down"])
    run.call("vote", run.post, 2, None, expect=[2, 1])
    run.call("vote_page", posts, 1, expect=[[2, 1, "down"]] + [[4, 0, "up"]] * 4)
    run.attempt("vote", 999_999, 1, "up")


@scenario("django")
def moderator_deletes_an_emoji(run):
    """An emoji is a row, and its deletion cascades to the reactions."""
    run.restart_with_votes()
    for user, emoji in ((1, 1), (1, 2), (2, 2)):
        run.call("react", run.post, user, emoji)
    run.until("reactions are saved", lambda: len(run.rows("reactions")) == 3)
    run.call("delete_emoji", 2)
    run.call("emoji_counts", run.post, expect={"1": 1})


@scenario("flask")
def reactions_on_a_utf8_connection(run):
    """A script reaches MariaDB with ``charset=utf8``, which suffices for the kinds that it lists."""
    with (
        mariadb_database() as url,
        run.deployment.console(module="chat", mariadb=f"{url}&charset=utf8") as script,
    ):
        run.call("react", 1, "star", to=script)
        run.call("save_reactions", 4, expect=0, to=script)
        for user in range(2, 7):
            run.call("react", user, "heart", to=script)
        run.call("save_reactions", 10, expect=5, to=script)


@scenario()
def other_code_writes_likes(run):
    """It locks the user and then the post, while a like of both is pending."""
    with run.servers.transaction("SELECT FROM users WHERE id = 1 FOR UPDATE") as other:
        other.execute("UPDATE posts SET like_count = like_count + 1 WHERE id = %s", [run.post])
        other.execute("INSERT INTO likes (post_id, user_id) VALUES (%s, 2)", [run.post])
        run.call("like", run.post, 1)
        time.sleep(1)
    run.settle()
    run.call("reload_likes", run.post)
    run.call("page", [run.post], 2, expect=[[2, True]])


@scenario()
def hook_catches_its_errors(run):
    """Another transaction briefly holds a row that the hook updates."""
    with run.servers.transaction("SELECT FROM scores FOR UPDATE") as other:
        run.call("like", run.post, 1)
        other.execute(WAIT_FOR_A_BLOCKED_STATEMENT)


@scenario("django", "fastapi")
def hook_with_a_lock_timeout(run):
    """The hook sets its own ``lock_timeout``, to skip a row that stays locked."""
    run.restart(hook_lock_timeout=True)
    with run.servers.transaction("SELECT FROM scores FOR UPDATE") as other:
        run.call("like", run.post, 1)
        other.execute(WAIT_FOR_A_BLOCKED_STATEMENT)
        time.sleep(5)
        run.observed["rows: likes during the lock"] = len(run.rows("likes"))


@scenario("django")
def slow_signal_receiver(run):
    with run.service("mail", "slow"):
        run.call("import_like", run.post, 1)


@scenario("fastapi")
def slow_hook(run):
    with run.service("search", "slow"):
        run.call("like", run.post, 1)
        run.settle()


@scenario("flask")
def slow_save_in_a_script(run):
    with run.service("search", "slow"), run.deployment.console() as script:
        run.call("draft", run.post, "Hello", to=script)
        run.call("save_drafts", to=script)
    run.until("drafts are saved", lambda: run.rows("drafts"), timeout=0)


@scenario("flask", "fastapi")
def repeated_webhook(run):
    """The same job is sent again while it waits for a retry."""
    with run.service("receipt", "down"):
        run.call("send", "credit", run.post)
        run.wait_for_effect("receipt refused", run.post)
    run.wait_for_worker()
    run.call("send", "credit", run.post)
    run.wait_for_effect("receipt", run.post)


@scenario("flask", "fastapi")
def overrunning_task(run):
    with run.service("export", "hanging"):
        run.call("send", "export", run.post)
        run.wait_for_effect("export", run.post)
        time.sleep(5)
        run.wait_for_worker()


@scenario()
def script_without_close(run):
    run.call("title", run.post)
    with run.deployment.console() as script:
        run.call("rename", run.post, "Saved", to=script)
        run.call("order", run.post, to=script)
        run.call("like", run.post, 1, to=script)
        if run.deployment.site != "fastapi":
            run.call("like_in_child", run.post, 2, expect=0, to=script)
            run.until("the child's like is saved", lambda: [run.post, 2] in run.rows("likes"))
    run.observed["answers: exit status"] = script.exit_status()
    run.call("title", run.post, expect="Saved")


@scenario("flask", "fastapi")
def console_with_older_code(run):
    """A console that has only read, and lacks the flush hook, stays open during a restart."""
    with run.deployment.console(older_code=True) as console:
        run.call("page", run.posts, 1, to=console)
        run.restart()
        for post in run.posts[:5]:
            run.call("like", post, 1)
            run.settle()


@scenario("django", "flask")
def console_with_a_read_only_role(run):
    """A report reads likes while the site takes more."""
    browse(run, users=1)
    run.settle()
    with run.deployment.console(database_role="reader") as console:
        run.call("page", run.posts[10:], 1, expect=[[0, False]] * 10, to=console)
        run.call("like", run.post, 2)
        run.call("page", [run.post], 2, expect=[[2, True]], to=console)
        run.settle()


@scenario()
def faulty_tasks(run):
    """One task fails every time, and another returns something that cannot be stored."""
    if run.deployment.site == "django":
        run.restart(task_options={"retries": 2})
    dead_before = run.request("dead_jobs")["value"]
    run.call("send", "unstorable", run.post)
    run.call("send", "buggy", run.post)
    run.wait_for_effect("unstorable", run.post)
    run.wait_for_effect("buggy", run.post, times=3)
    time.sleep(3)
    run.observed["answers: dead jobs"] = run.request("dead_jobs")["value"] - dead_before


@scenario("django", "fastapi")
def options_turned_off(run):
    run.restart(task_options={"result_ttl": 0, "time_limit": None, "retries": 1})
    run.call("order", run.post)
    run.settle()
    time.sleep(3)  # A retry would come within this time.


@scenario("django")
def blocking_log_handler(run):
    run.restart(alerts=run.post, task_options={"retries": 1})
    with run.service("alert", "hanging"):
        run.call("send", "buggy", run.post)
        run.wait_for_effect("buggy", run.post)
        time.sleep(1)
        run.call("send", "mail", run.post)
        run.wait_for_effect("mail", run.post, timeout=15)
    run.wait_for_effect("buggy", run.post, times=2)
    time.sleep(2)


@scenario("fastapi")
def tenant_per_transaction(run):
    run.servers.sql("UPDATE posts SET tenant = 'shop' WHERE id = ANY(%s)", run.posts)
    run.servers.sql("ALTER TABLE posts ENABLE ROW LEVEL SECURITY")
    run.restart(tenants=True)
    browse(run, users=2)
    run.settle()
    run.servers.sql("ALTER TABLE posts DISABLE ROW LEVEL SECURITY")


@scenario("django", "flask")
def call_before_the_fork(run):
    run.restart(call_at_import=True)
    concurrently(lambda post: run.call("title", post, expect=f"Post {post}"), run.posts * 10)
    concurrently(lambda post: run.call("order", post, expect=None), run.posts[:8])
    browse(run, users=2)


@scenario("django")
def behind_pgbouncer(run):
    with pgbouncer(run.servers.database_url) as url:
        run.restart(database_port=make_url(url).port)
        browse(run, users=2)
        run.call("order", run.post)
        run.settle()
        run.stop()


@scenario("flask")
def large_outbox_batch(run):
    """A newsletter fills a relay's batch, which is ten times the default."""
    run.call("order", run.post, 600)
    run.wait_for_effect("mail", run.post, timeout=20)
    run.wait_for_effect("mail", run.post, times=600)


@scenario("flask", "fastapi")
def mass_invalidation(run):
    """A job invalidates a function with three default arguments for 2,000 users."""
    run.call("send", "invalidate_feeds", run.post)
    run.wait_for_effect("feeds", run.post, timeout=120)


@scenario("flask")
def stamp_in_each_request(run):
    for commits_first in (False, True, True, False):
        run.call("visit", run.post, commits_first, expect=[f"Post {run.post}"])


@scenario()
def commit_after_the_view(run):
    """A view locks, writes, invalidates and enqueues, and its framework commits 2 s later."""
    run.call("title", run.post, expect=f"Post {run.post}")
    concurrently(lambda _: run.call("pay", run.post, expect=None), range(2))
    run.wait_for_effect("index", run.post)
    run.until("the post is paid", lambda: run.request("title", run.post).get("value") == "Paid")
    time.sleep(3)  # FastAPI commits the second request after its response.


@scenario("fastapi")
def background_task_takes_the_routes_lock(run):
    """A dependency commits after the route and its background task, which uses no SQL."""
    run.call("pay_with_receipt", run.post, expect=None)
    run.wait_for_effect("receipt", run.post, timeout=15)
    run.until("the payment is saved", lambda: run.rows("credits"))


@scenario("flask")
def helper_with_its_own_session(run):
    """A helper takes the view's lock before the commit, and would not see the view's payment."""
    run.attempt("pay_with_helper", run.post)


@scenario("flask")
def job_from_an_except_block(run):
    with run.service("bank", "down"):
        run.call("report_failed_payment", run.post, expect=None)
    run.wait_for_effect("mail", run.post)


@scenario("flask", "fastapi")
def login_after_a_password_change(run):
    """A request invalidates a tag, sets a value with that tag, and commits."""
    run.call("change_password", run.post, expect=None)
    time.sleep(1)  # An async client repeats the invalidation in the background.
    run.call("logins", run.post, expect=["new"])


@scenario("flask")
def repository_with_a_session(run):
    """Each request creates the object of a cached method, which holds only its session."""
    for _ in range(2):
        run.call("repository_title", run.post, expect=f"Post {run.post}")
    run.call("rename_in_repository", run.post, "Saved", expect=None)
    run.call("repository_title", run.post, expect="Saved")


@scenario("flask")
def service_with_a_logger_and_a_lazy_client(run):
    run.call("rate_twice", run.post, expect=[2, 2])


@scenario("flask")
def app_factory(run):
    """Each process decorates its own closure, and all of them share one result."""
    run.call("home", run.post, expect="Lamps: 0")
    with run.deployment.console() as other:
        run.call("home", run.post, expect="Lamps: 0", to=other)


@scenario("django")
def form_saves_a_whole_post(run):
    """A like is saved after the form's view has read the post."""
    with run.during("submit_form", run.post, expect=None):
        run.call("like", run.post, 1, expect=True)
        run.settle()
    run.call("reload_likes", run.post)
    run.call("page", [run.post], 1, expect=[[1, True]])


@scenario("django")
def hidden_post_is_restored(run):
    """The default manager hides a deleted post. Its restored version is older than its likes."""
    run.restart(soft_deletion=True)
    run.call("save_version", run.post, expect=None)
    run.call("like", run.post, 1, expect=True)
    run.call("rename", run.post, "Deleted", expect=None)
    run.settle()
    run.call("restore_version", run.post, expect=None)
    run.call("like", run.post, 2, expect=True)
    run.settle()
    run.call("reload_likes", run.post)
    run.call("page", [run.post], 1, expect=[[2, True]])


@scenario("django", "flask")
def seed_script(run):
    """A script inserts posts with their counts, and then their like rows in batches."""
    posts = [post + len(run.posts) for post in run.posts[:4]]
    with run.deployment.console() as script:
        run.call("seed", posts, 3, expect=None, to=script)
    run.call("page", posts, 1, expect=[[3, True]] * 4)


@scenario("flask")
def two_users_like_the_same_two_posts(run):
    """Their transactions insert the rows in opposite orders."""
    posts = run.posts[:2]
    run.ignore_effects("favourite")
    with ThreadPoolExecutor(2) as pool, run.service("favourite", "hanging"):
        for user, order in ((1, posts), (2, posts[::-1])):
            pool.submit(run.call, "import_favourites", order, user, expect=None)
            run.wait_for_effect("favourite", order[0])
    run.call("page", posts, 1, expect=[[2, True]] * 2)


@scenario("flask")
def result_with_a_parsed_time(run):
    for _ in range(2):
        run.call("deadline", run.post, expect="2030-01-01T12:00:00+02:00")


@scenario("django")
def result_of_a_serializer(run):
    for _ in range(2):
        run.call("serialized_post", run.post, expect={"title": f"Post {run.post}"})


@scenario("fastapi")
def cached_route_sets_its_status(run):
    for _ in range(2):
        if run.request("product", run.post) != {"error": "404"}:
            run.fail("product loses its status")


@scenario("django")
def command_warms_several_languages(run):
    weekdays = {"de": "Montag", "fr": "lundi"}
    with run.deployment.console() as command:
        for language, weekday in weekdays.items():
            run.call("weekday", run.post, language, expect=weekday, to=command)
    for language, weekday in weekdays.items():
        run.call("weekday", run.post, language, expect=weekday)


@scenario("flask", "fastapi")
def keyed_job_sends_its_next_page(run):
    run.call("send", "import_pages", run.post, expect=None)
    run.wait_for_effect("page", run.post, times=3, timeout=15)


@scenario("flask", "fastapi")
def job_fails_before_its_release(run):
    """The job has called ``try_acquire()``. Later runs skip their work until its lease expires."""
    with run.service("feed", "down"):
        run.call("send", "import_feed", run.post, expect=None)
        run.wait_for_effect("feed refused", run.post)
    time.sleep(10)
    run.call("send", "import_feed", run.post, expect=None)
    run.wait_for_effect("feed", run.post, timeout=15)


@scenario("flask")
def import_under_type_checking(run):
    run.call("send_invitations", run.post, expect=None)
    run.wait_for_effect("invitation for a UUID", run.post)
