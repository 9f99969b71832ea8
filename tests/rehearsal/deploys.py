"""How real sites deploy. Each scenario gets new servers with the older release's tables."""

import contextlib
import time
from concurrent.futures import ThreadPoolExecutor

import psycopg

from rehearsal.scenario import concurrently, scenario
from rehearsal.visitors import LOSSES, Visitors

INDEX_BUILD = 20


def like_and_read(run, user):
    """Like four posts, which all users with a lower id have liked."""
    posts = run.posts[:4]
    concurrently(lambda post: run.call("like", post, user, expect=True), posts)
    run.call("page", posts, user, expect=[[user, True]] * 4)


def start_with_plain_likes(run):
    """Upgrade the tables, and start a site that has no count column and no hook."""
    run.deployment.migrate(run.deployment.release)
    run.start(plain_likes=True)
    like_and_read(run, user=1)
    run.settle()


@contextlib.contextmanager
def migration(run, waiter):
    """Build an index on the like table, and then alter the item table in the same transaction.

    The block must end during the build. ``waiter`` names its request that is at fault otherwise.
    """

    def finish(connection):
        time.sleep(INDEX_BUILD)
        with connection:  # This commits, or rolls back after an error.
            connection.execute("ALTER TABLE posts ADD COLUMN summary text")

    build = "CREATE INDEX likes_of_user ON likes (user_id, post_id)"
    with run.servers.transaction(build) as connection, ThreadPoolExecutor(1) as pool:
        started = time.monotonic()
        outcome = pool.submit(finish, connection)
        yield
        seconds = time.monotonic() - started
    run.settle()  # A failure would shorten this wait.
    if seconds >= INDEX_BUILD:
        run.fail(f"{waiter} waits for the migration")
    try:
        outcome.result()
    except psycopg.errors.DeadlockDetected:
        run.fail("the migration is aborted")


@scenario()
def migration_under_traffic(run):
    """Likes are saved in the background, and a page shows an invalidated post with a pending like."""
    start_with_plain_likes(run)
    with migration(run, waiter="a page"):
        run.call("like", run.post, 2, expect=True)
        time.sleep(2)  # A flush of this one like begins.
        like_and_read(run, user=2)
        run.call("reload_likes", run.post)
        run.call("page", [run.post], 2, expect=[[2, True]])
    like_and_read(run, user=3)


@scenario()
def committed_like_during_a_migration(run):
    """The click ends after ``commit_wait``, which is half as long as the index build."""
    start_with_plain_likes(run)
    with migration(run, waiter="a click"):
        run.attempt("like", run.post, 2, True, "committed")
    run.call("like", run.post, 2, True, "committed", expect=True)
    like_and_read(run, user=2)


@scenario()
def deploy_without_ddl(run):
    """The site's role may not create tables, and each deploy upgrades them with that role."""
    deployment = run.deployment
    run.servers.revoke_ddl()
    run.start(deployment.previous)
    like_and_read(run, user=1)
    with deployment.console() as console:
        run.call("migrate", expect=None, to=console)
    if deployment.site != "django":  # Its migrate leaves out tables that the command would add.
        status = deployment.run_command("db", "upgrade", f"--database={run.servers.site_url}")
        if status != 0:
            run.fail("db upgrade fails")
    run.restart()
    like_and_read(run, user=2)
    run.call("order", run.post)


@scenario()
def redis_with_stock_settings(run):
    """Redis has no append-only file, and nobody reads a warning or sets an option for that."""
    run.servers.stop_append_only_file()
    run.start()
    like_and_read(run, user=1)
    run.servers.empty_redis()
    run.call("page", [run.post], 1, expect=[[1, True]])


@scenario()
def deploy_with_votes(run):
    """Both releases take votes, and each switches the votes that the other has taken."""
    deployment = run.deployment
    run.servers.double_connection_limits()
    deployment.migrate(deployment.previous, votes=True)
    run.start(deployment.previous, votes=True)
    retiring = list(deployment.processes)
    deployment.migrate(deployment.release, votes=True)
    run.start(votes=True)
    old, new = deployment.web_servers
    for post, first, second in zip(run.posts[:2], (old, new), (new, old), strict=True):
        run.call("vote", post, 1, "up", expect=[1, 0, "up"], to=first)
        run.call("vote", post, 1, "down", expect=[0, 1, "down"], to=second)
        run.call("vote", post, 2, "up", expect=[1, 1, "up"], to=first)
    run.stop(retiring)
    run.call("vote_page", run.posts[:2], 1, expect=[[1, 1, "down"]] * 2)


def replace_processes(run, visitors, release):
    """Deploy a release while the other one still runs. No table is migrated."""
    deployment = run.deployment
    retiring = list(deployment.processes)
    with visitors.during("hold_lock", visitors.quiet):
        deployment.start(release)
        visitors.check_lock(is_held=True)
    visitors.check_lock(is_held=False)
    visitors.proceed(rounds=10)
    visitors.check_invalidations()
    deployment.withdraw(retiring)
    visitors.proceed(rounds=1)  # The requests to the retiring processes end.
    run.stop(retiring)
    visitors.proceed(rounds=3)
    visitors.check_value("headline", visitors.quiet)


def upgrade_and_return(run, **settings):
    """Take the changelog's steps under traffic, and no others."""
    deployment = run.deployment
    run.servers.double_connection_limits()
    run.start(deployment.previous, **settings)
    visitors = Visitors(run)
    with visitors.traffic():
        replace_processes(run, visitors, deployment.release)
        if deployment.run_doctor() != 0:
            run.fail("doctor reports a danger")
    visitors.check()
    with visitors.traffic():
        replace_processes(run, visitors, deployment.previous)
    visitors.check()
    run.observed |= visitors.observed


@scenario()
def upgrade_and_rollback(run):
    """No like, job or lock is lost, and no invalidation is missed while both releases run."""
    upgrade_and_return(run)


@scenario("django")
def upgrade_and_rollback_on_asgi(run):
    upgrade_and_return(run, asgi=True, pool_size=8)


@scenario()
def negative_control_of_the_upgrade(run):
    """A careless deploy empties Redis, renames a cache and edits a row in SQL.

    The checks must notice each loss.
    """
    deployment = run.deployment
    run.servers.double_connection_limits()
    run.start(deployment.previous)
    visitors = Visitors(run)
    visitors.like()
    visitors.check()
    for failure in visitors.failures:
        run.fail(f"before the deploy, {failure}")
    with run.servers.transaction("LOCK TABLE likes IN EXCLUSIVE MODE"):  # The like stays pending.
        with visitors.during("hold_lock", visitors.quiet):
            visitors.like()
            visitors.send_jobs()
            run.servers.empty_redis()
            visitors.check_lock(is_held=True)
            deployment.kill()
        run.servers.end_database_sessions()
    run.start(deployment.previous)
    run.start(headline_cache="renamed")
    visitors.check_invalidations()
    for web in deployment.web_servers:
        visitors.edit_headline(web)
        visitors.cache_headline(web)
    visitors.check()
    for loss in LOSSES - visitors.failures:
        run.fail(f"the checks do not report: {loss}")
