import uuid

from django.core.cache import cache
from django.db import transaction
from django.forms import modelform_factory
from django.http import Http404
from django.shortcuts import redirect, render
from django.urls import path
from django.views.decorators.http import require_POST

from fencepost import Refused, UnknownItem
from fencepost.integrations.django.likes import get_likes

from .models import Post
from .tasks import count_words

PostForm = modelform_factory(Post, fields=["text"])


def visitor(request):
    return request.session.setdefault("visitor", str(uuid.uuid4()))


def index(request):
    form = PostForm(request.POST or None)
    if form.is_valid():
        with transaction.atomic():
            count_words.enqueue(form.save().pk)  # The task is sent only if the post commits.
        cache.delete("latest")  # A query that is still running cannot restore the old list.
        return redirect("/")
    posts = cache.get_or_set("latest", lambda: list(Post.objects.order_by("-pk")[:20]))
    likes = get_likes("posts").status_many([post.pk for post in posts], visitor(request))
    return render(
        request,
        "index.html",
        {"form": form, "posts": [(post, likes.get(post.pk)) for post in posts]},
    )


@require_POST
def like(request, post_id):
    try:
        get_likes("posts").set(post_id, visitor(request), liked="like" in request.POST)
    except (UnknownItem, Refused):
        raise Http404 from None
    return redirect("/")


urlpatterns = [path("", index), path("<int:post_id>/like", like, name="like")]
