"""``LikeQuerySet`` is stored under the path that every release can import."""

import pickle
import re

from fencepost.integrations.django.models import LikeQuerySet
from integrations.django_project.forum.models import Heart, Photo
from integrations.django_project.like_site import on_sqlite

RELEASED_MODULE = "fencepost.integrations.django.like_signals"


@on_sqlite
def test_cached_queryset_names_only_the_released_module(database):
    heart = Heart.objects.create(photo=Photo.objects.create(), user="ann")
    data = pickle.dumps(Heart.objects.all(), 0)
    assert re.findall(r"fencepost[.\w]+", data.decode("latin-1")) == [RELEASED_MODULE]
    copy = pickle.loads(data)
    assert (type(copy), list(copy)) == (LikeQuerySet, [heart])


def test_manager_in_a_migration_is_unchanged():
    assert f"{RELEASED_MODULE}.LikeQuerySet" in LikeQuerySet.as_manager().deconstruct()
