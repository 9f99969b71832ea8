"""``LikeQuerySet`` is stored under a path that stays importable."""

import pickle
import re
import subprocess
import sys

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


def test_stored_path_is_a_plain_module():
    code = f"import {RELEASED_MODULE} as m; print(m.__file__, m.LikeQuerySet.__module__)"
    output = subprocess.check_output([sys.executable, "-c", code], text=True, timeout=120)
    assert output.endswith(f"django/like_signals.py {RELEASED_MODULE}\n")


def test_manager_in_a_migration_is_unchanged():
    assert f"{RELEASED_MODULE}.LikeQuerySet" in LikeQuerySet.as_manager().deconstruct()
