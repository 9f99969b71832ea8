"""The site's actions."""

import asyncio
import inspect
import json
import multiprocessing
import time
from datetime import UTC, datetime, timedelta

from asgiref.sync import sync_to_async
from django.contrib.sessions.backends.cache import SessionStore
from django.core import serializers
from django.core.cache import cache
from django.core.management import call_command
from django.db import IntegrityError, connection, connections, transaction
from django.forms import modelform_factory
from django.http import JsonResponse
from django.urls import path
from django.utils import dateformat, timezone, translation
from django_tasks import default_task_backend
from rest_framework.serializers import ModelSerializer

from fencepost.integrations.django import get_async_client, get_client
from fencepost.integrations.django.likes import get_likes
from rehearsal.sites.common import ACTIONS, CONFIG, action, answer, async_answer, call_service
from rehearsal.sites.django_site import tasks, tenants
from rehearsal.sites.django_site.models import Credit, Like, Order, Post, User
from rehearsal.sites.headlines import Headlines, pause_load, post_of

if CONFIG.get("votes"):
    import rehearsal.sites.django_site.forum.views  # noqa: F401 (the import registers the actions)

OPENING = datetime(2024, 1, 1, 12, tzinfo=UTC)

likes = get_likes("posts")


def view(request, name):
    return JsonResponse(answer(name, json.loads(request.body)))


async def async_view(request, name):
    respond = async_answer if inspect.iscoroutinefunction(ACTIONS[name]) else sync_to_async(answer)
    return JsonResponse(await respond(name, json.loads(request.body)))


urlpatterns = [path("<name>", async_view if CONFIG.get("asgi") else view)]


@action
def migrate():
    call_command("migrate", verbosity=0)


@action
def title(post):
    return cache.get_or_set(f"title:{post}", lambda: Post.objects.get(pk=post).title)


@action
@transaction.atomic
def detail(post, user):
    [row] = likes.attach(Post.objects.filter(pk=post), user)
    return [row.title, title(post), row.like_status.count]


@action
@transaction.atomic
def rename(post, text, commit=True):
    row = Post.objects.get(pk=post)
    row.title = text
    row.save()
    cache.delete(f"title:{post}")
    if not commit:
        title(post)
        transaction.set_rollback(True)


@action
def native_title(post):
    return get_client().cache("titles").get(post, lambda: Post.objects.get(pk=post).title)


@action
@transaction.atomic
def rename_and_like(post, text, user, commit):
    likes.like(post, user, durability="committed")
    titles = get_client().cache("titles")
    titles.write_through(post, text, lambda text: Post.objects.filter(pk=post).update(title=text))
    transaction.set_rollback(not commit)


@action
def report(post):
    return cache.get_or_set(f"report:{post}", lambda: call_service("report", post) or post)


@action
def slow_report(post):
    def load():
        call_service("report", post)
        time.sleep(12)
        return post

    return cache.get_or_set(f"report:{post}", load)


@action
def comments(post):
    row = Post.objects.get(pk=post)
    call_service("comments", row.pk)
    return [cache.get_or_set(f"author:{post}", lambda: row.title) for _ in range(20)][-1]


@action
def edit_author(post, text):
    Post.objects.filter(pk=post).update(title=text)
    cache.delete(f"author:{post}")


@action
def ranking(post):
    User.objects.get(pk=1)  # Like request.user, this query precedes the load.
    return cache.get_or_set(f"ranking:{post}", lambda: call_service("ranking", post) or post)


@action
def clear_feeds():
    cache.delete_pattern("feed:*")


def events():
    return get_client().cache("events", ttl=1800, stale=1800)


@action
def event(post, language, zone):
    def render():
        call_service("event", post)
        opening = dateformat.format(timezone.localtime(OPENING), "l H:i")
        return f"{Post.objects.get(pk=post).title}: {opening}"

    with translation.override(language), timezone.override(zone):  # A middleware does the same.
        return events().get(f"{post}:{language}:{zone}", render)


@action
def expire_event(post, language, zone):
    events().invalidate(f"{post}:{language}:{zone}", hard=False)


def sync_middleware(get_response):
    return lambda request: get_response(request)


def stocks():
    return get_async_client().cache("stocks", ttl=1800, stale=1800)


@action
async def stock(post):
    async def load():
        await asyncio.to_thread(call_service, "stock", post)
        return (await Post.objects.aget(pk=post)).title

    return await stocks().get(post, load)


@action
async def expire_stock(post):
    await stocks().invalidate(post, hard=False)


@action
async def tenant_page(post, tenant):
    await sync_to_async(tenants.select)(tenant)  # A middleware does this.
    return await cache.aget_or_set(f"page:{post}", lambda: tenant)


@action
def borrowed_connections():
    stats = connection.pool.get_stats()
    return stats["pool_size"] - stats["pool_available"]


@action
def invoice(post):
    Post.objects.get(pk=post)
    for row in range(500):
        if row == 10:
            call_service("invoice", post)
        cache.get_or_set(f"exchange:{post}", lambda: call_service("exchange rate", post) or 1.1)


@action
def delete_exchange_rate(post):
    cache.delete(f"exchange:{post}")


@action
def fill_basket(post, timeout=1800):
    cache.set(f"basket:{post}", ["lamp"], timeout)


@action
def keep_basket(post):
    cache.touch(f"basket:{post}", 1800)


@action
def basket(post):
    return cache.get(f"basket:{post}")


@action
def count_request(post):
    return 1 if cache.add(f"rate:{post}", 1) else cache.incr(f"rate:{post}")


@action
def sign_in(user):
    session = SessionStore()
    session["user"] = user
    session.cycle_key()
    session.save()
    return SessionStore(session.session_key).get("user")


@action
def page(posts, user):
    return [[status.count, status.liked] for status in likes.status_many(posts, user).values()]


@action
def like_count(post, user):
    return likes.status(post, user).count


@action
def like(post, user, liked=True, durability=None):
    return likes.set(post, user, liked=liked, durability=durability).liked


@action
def like_in_child(post, user):
    connections.close_all()
    child = multiprocessing.get_context("fork").Process(target=like, args=(post, user))
    child.start()
    child.join()
    return child.exitcode


@action
def preload_likes(posts):
    likes.preload(posts)


@action
def reload_likes(post):
    likes.invalidate(post)


@action
def create_like(post, user):
    try:
        Like.objects.create(post_id=post, user_id=user)
    except IntegrityError:
        return False
    return True


@action
def import_like(post, user):
    """Save a like under an advisory lock and an open cursor, and return what is left of both."""
    with connection.cursor() as cursor:
        cursor.execute("SELECT pg_advisory_lock(1)")
    users = User.objects.filter(pk__lte=3).iterator(chunk_size=1)
    next(users)
    create_like(post, user)
    with connection.cursor() as cursor:
        cursor.execute("SELECT name FROM pg_settings WHERE source = 'session' ORDER BY 1")
        settings = cursor.fetchall()
        cursor.execute("SELECT pg_advisory_unlock(1)")
        return [len(list(users)), cursor.fetchone(), settings]


@action
def delete_like(post, user):
    Like.objects.get(post_id=post, user_id=user).delete()


@action
def delete_user(user):
    User.objects.get(pk=user).delete()


@action
def send(task, post):
    getattr(tasks, task).enqueue(post)


@action
@transaction.atomic
def order(post):
    _, created = Order.objects.get_or_create(pk=post)
    if created:
        tasks.mail.enqueue(post)


@action
def dead_jobs():
    return default_task_backend.queue().count().dead


@action
def append_under_lock(post):
    with cache.lock(f"post:{post}"):
        row = Post.objects.get(pk=post)
        time.sleep(0.02)
        row.title += "!"
        row.save()


@action
def hold_lock(post):
    with get_client().lock(f"held:{post}"):
        call_service("hold_lock", post)


@action
def try_lock(post):
    if lease := get_client().lock(f"held:{post}").try_acquire():
        lease.release()
    return bool(lease)


@action
def send_later(post, seconds):
    tasks.mail.using(run_after=timezone.now() + timedelta(seconds=seconds)).enqueue(post)


def load_headline(slug: str) -> str:
    text = Post.objects.get(pk=post_of(slug)).title
    pause_load(slug)
    return text


headlines = Headlines(get_client(), load_headline)


@action
def headline(post):
    """Each language has its own results, which one invalidation must remove."""
    return [
        text
        for language in ("de", "fr")
        for text in translation.override(language)(headlines.read)(post)
    ]


@action
def edit_headline(post, text, call):
    Post.objects.filter(pk=post).update(title=text)
    headlines.invalidate(post, call)


@action
@transaction.atomic  # ATOMIC_REQUESTS does the same.
def pay(post):
    with get_client().lock(f"invoice:{post}", wait=30):
        if not Credit.objects.filter(pk=post).exists():
            Credit.objects.create(pk=post)
            Post.objects.filter(pk=post).update(title="Paid")
            cache.delete(f"title:{post}")
            tasks.index.enqueue(post)
    time.sleep(2)  # The page is rendered.


@action
def submit_form(post):
    form = modelform_factory(Post, fields=["title"])
    row = Post.objects.get(pk=post)
    call_service("submit_form", post)
    form({"title": "Edited"}, instance=row).save()


@action
def save_version(post):
    cache.set(f"version:{post}", serializers.serialize("json", [Post.objects.get(pk=post)]))


@action
def restore_version(post):
    """django-reversion restores a row in this way."""
    for version in serializers.deserialize("json", cache.get(f"version:{post}")):
        version.save()


@action
def seed(posts, users):
    Post.objects.bulk_create(Post(pk=post, like_count=users) for post in posts)
    rows = [Like(post_id=post, user_id=user) for user in range(1, users + 1) for post in posts]
    Like.objects.bulk_create(rows, batch_size=len(posts))


class PostSerializer(ModelSerializer):
    class Meta:
        model = Post
        fields = ("title",)


@action
@get_client().cache("pages", ttl=1800).cached()
def serialized_post(post: int):
    call_service("serializer", post)
    return PostSerializer(Post.objects.get(pk=post)).data


@get_client().cache("pages", ttl=1800).cached()
def cached_weekday(post: int) -> str:
    call_service("weekday", post)
    return dateformat.format(OPENING, "l")


@action
def weekday(post, language):
    with translation.override(language):
        return cached_weekday(post)


if CONFIG.get("call_at_import"):
    likes.check()
    basket(0)
    connections.close_all()
