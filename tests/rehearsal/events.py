"""What happens to a site's servers and processes while it has visitors."""

import contextlib
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor

from rehearsal.scenario import concurrently, scenario
from rehearsal.servers import MAX_CONNECTIONS, MEMORY
from support.servers.hosted import QUOTA


def visit(run, post):
    """Yield the requests of one visit, each of which is safe to repeat."""
    yield "keep_basket", run.post
    yield "title", run.post
    yield "page", run.posts, 1
    yield "like", post, 2
    yield "order", post
    if run.deployment.site == "fastapi":
        yield "draft", post, "Hello"


def healthy_visits(run, posts):
    def play(post):
        for name, *arguments in visit(run, post):
            if not run.attempt(name, *arguments):
                run.fail(f"{name} fails on healthy servers")

    concurrently(play, posts)


def warm_up(run):
    """Fill the caches, and open the connections of every web process."""
    run.call("fill_basket", run.post)
    concurrently(lambda post: run.call("like", post, 1), run.posts)
    for _ in range(3):
        run.call("page", run.posts, 1)
    run.call("title", run.post)
    run.settle()


def wait_for_recovery(run):
    """Poll until several rounds succeed, because one round can miss a web process that still fails."""
    rounds = []

    def like(post):
        return "value" in run.request("like", post, 5)

    def is_stable():
        time.sleep(0.75)
        rounds.append(all(concurrently(like, run.posts[:8])))
        return rounds[-3:] == [True] * 3

    run.until("the site recovers", is_stable)


def check_recovery(run):
    """Check that each request succeeds at once, and record what the caches hold."""
    concurrently(lambda post: run.call("like", post, 3, expect=True), run.posts[:8])
    run.wait_for_worker()
    run.settle()
    time.sleep(3)  # Owed invalidations arrive.
    run.call("basket", run.post)
    run.call("title", run.post)
    run.call("page", run.posts, 2)


@contextlib.contextmanager
def outage(run):
    """Yield a function that makes one visit. The visitor later repeats each failed request once."""
    failed = []

    def visit_once():
        requests = [*visit(run, run.post), ("rename", run.post, "Saved")]
        failed.extend(request for request in requests if not run.attempt(*request))

    warm_up(run)
    yield visit_once
    wait_for_recovery(run)
    for request in failed:
        run.submit_again(*request)
    check_recovery(run)


@scenario()
def quiet_night(run):
    """The database suspends itself after a time without visitors, and then a burst comes."""
    warm_up(run)
    time.sleep(30)
    before = run.totals()
    time.sleep(10)
    after = run.totals()
    for name in ("Redis commands", "SQL statements"):
        run.observed[f"idle: {name} in 10 s"] = (
            after[f"traffic: {name}"] - before[f"traffic: {name}"]
        )
    run.servers.end_database_sessions()
    healthy_visits(run, run.posts)
    check_recovery(run)


@scenario()
def rollback_and_deploy(run):
    """Both releases serve requests, run jobs and flush together, and each takes over once."""
    deployment = run.deployment
    run.servers.redis_proxy.limit = 2 * MAX_CONNECTIONS
    warm_up(run)
    for release, posts in (
        (deployment.previous, run.posts[:10]),
        (deployment.release, run.posts[10:]),
    ):
        retiring = list(deployment.processes)
        deployment.start(release)
        for web in deployment.web_servers:
            text = f"Saved by server {deployment.web_servers.index(web)}"
            run.call("rename", run.post, text, to=web)
            for reader in deployment.web_servers:
                run.call("title", run.post, expect=text, to=reader)
        concurrently(lambda _: run.call("append_under_lock", run.posts[1]), range(4))
        for post in posts[:6]:
            time.sleep(0.5)
            healthy_visits(run, [post])
        deployment.withdraw(retiring)
        with ThreadPoolExecutor(1) as pool:
            stopped = pool.submit(run.stop, retiring)
            healthy_visits(run, posts[6:])
            stopped.result()
        run.settle()
    run.servers.redis_proxy.limit = MAX_CONNECTIONS
    check_recovery(run)


@scenario()
def database_hangs(run):
    """Visitors keep reading cached pages for half a minute."""
    run.restart()  # Otherwise chance decides whether a process is recycled during the outage.
    warm_up(run)
    run.call("preload_likes", run.posts)  # On a busy machine, the background loads are unfinished.
    proxy = run.servers.database_proxy
    proxy.state = "hanging"
    threading.Timer(30, setattr, (proxy, "state", "up")).start()
    while proxy.state == "hanging":
        run.attempt("page", run.posts, 1)
        run.attempt("title", run.post)
        run.attempt("like", run.post, 2)
        time.sleep(1)
    wait_for_recovery(run)
    run.submit_again("like", run.post, 2)
    check_recovery(run)


@scenario()
def migration_locks_a_table(run):
    warm_up(run)
    with run.servers.transaction("LOCK TABLE likes IN SHARE MODE"):
        healthy_visits(run, run.posts[:4])
        time.sleep(6)
    check_recovery(run)


@scenario()
def redis_restarts(run):
    with outage(run) as visit_once:
        run.servers.redis.stop()
        visit_once()
        run.servers.redis.start()


@scenario()
def redis_stalls(run):
    """Redis runs a send after its timeout. A visitor who sees an error submits again."""
    warm_up(run)
    concurrently(lambda _: run.wait_for_worker(), range(4))
    stall = threading.Timer(1.5 * run.deployment.timeout, run.servers.redis.resume)
    run.servers.redis.pause()
    stall.start()
    is_sent = run.attempt("send", "mail", run.post)
    stall.join()
    wait_for_recovery(run)
    if not is_sent:
        run.submit_again("send", "mail", run.post)
    check_recovery(run)


@scenario()
def redis_answers_with_errors(run):
    with outage(run) as visit_once:
        run.servers.redis_proxy.error = QUOTA
        visit_once()
        time.sleep(2)
        run.servers.redis_proxy.error = ""


@scenario()
def redis_is_full(run):
    with outage(run) as visit_once:
        run.servers.set_memory(1)
        visit_once()
        time.sleep(2)
        run.servers.set_memory(MEMORY)


@scenario()
def start_while_redis_is_down(run):
    with outage(run) as visit_once:
        run.stop()
        run.servers.redis.stop()
        run.deployment.start()
        visit_once()
        run.servers.redis.start()


@scenario()
def start_while_the_database_is_down(run):
    with outage(run) as visit_once:
        run.stop()
        run.servers.database_proxy.state = "down"
        run.deployment.start()
        visit_once()
        time.sleep(3)
        run.servers.database_proxy.state = "up"


@scenario()
def processes_freeze(run):
    """A machine freezes in the middle of a flush, and resumes after another has taken over."""
    warm_up(run)
    frozen = list(run.deployment.processes)
    with run.service("search", "hanging"):
        run.call("like", run.post, 2)
        run.wait_for_effect("search", run.post)
        for process in frozen:
            process.signal(signal.SIGSTOP)
    run.deployment.withdraw(frozen)
    run.servers.redis_proxy.limit = 2 * MAX_CONNECTIONS
    run.deployment.start()
    run.call("like", run.post, 4)
    run.settle()
    for process in frozen:
        process.signal(signal.SIGCONT)
    check_recovery(run)
    run.stop(frozen)
    run.servers.redis_proxy.limit = MAX_CONNECTIONS


@scenario()
def processes_are_killed(run):
    """A job is running, and likes are pending."""
    warm_up(run)
    with run.service("mail", "hanging"):
        run.call("send", "mail", run.post)
        run.wait_for_effect("mail", run.post)
        run.call("like", run.post, 2)
        run.deployment.kill()
    run.deployment.start()
    check_recovery(run)
    run.wait_for_effect("mail", run.post, times=2)


@scenario()
def network_goes_silent(run):
    """Requests to Redis vanish for a while, and the earlier connections never work again."""
    proxy = run.servers.redis_proxy
    with outage(run) as visit_once:
        proxy.refusal = "silence"
        proxy.limit = 0
        proxy.served.clear()
        visit_once()
        proxy.limit = MAX_CONNECTIONS
        proxy.refusal = "error"


@scenario()
def redis_restarts_empty(run):
    with outage(run) as visit_once:
        run.servers.redis.stop()
        visit_once()
        run.servers.redis.restart(empty=True)


@scenario()
def votes_on_an_empty_redis(run):
    """Redis returns without its data, first for the running processes and then for a new one."""
    run.restart_with_votes()
    posts = run.posts[:10]  # They must reach both shards.
    concurrently(lambda post: run.call("vote", post, 1, "up", expect=[1, 0, "up"]), posts)
    run.settle()
    run.servers.redis.restart(empty=True)
    wait_for_recovery(run)
    run.call("vote_page", posts, 1, expect=[[1, 0, "up"]] * len(posts))
    concurrently(lambda post: run.call("vote", post, 2, "down", expect=[1, 1, "down"]), posts)
    run.settle()
    run.stop()
    run.servers.redis.restart(empty=True)
    with run.deployment.console() as console:
        run.call("check_votes", expect=None, to=console)
        run.call("vote_page", posts, 2, expect=[[1, 1, "down"]] * len(posts), to=console)
