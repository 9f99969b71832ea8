"""The contract's application on Django."""

from django.apps import apps
from django.conf import settings
from django.core.management import call_command
from django.db import connection, transaction
from django.test import override_settings

from fencepost.integrations.django import get_async_client, get_client
from fencepost.integrations.django.db.database import get_engine
from fencepost.integrations.django.likes import (
    get_async_likes,
    get_async_reactions,
    get_likes,
    get_reactions,
)
from likes.contract.sites import Site
from likes.contract.tables import PHOTO, POST, ReactionTable


def model(name):
    return apps.get_model("contract", name)


def report(_connection, added, removed):
    for pairs, step in ((added, 1), (removed, -1)):
        for item, user in pairs:
            model("Report").objects.create(item=item, liker=user, step=step)


def report_kinds(_connection, added, removed):
    for reactions, step in ((added, 1), (removed, -1)):
        for item, user, kind in reactions:
            model("Report").objects.create(item=item, liker=user, step=step, kind=kind)


OF_POSTS = {"ITEM": "target", "ITEM_MODEL": "contract.Post"}
SETTINGS = {
    "plain": {"MODEL": "contract.Plain", "ITEM": "post", "LIKED_AT": "liked_at"},
    "vote": {"MODEL": "contract.Vote", "ITEM": "post", "WHERE": {"value": 1}, "ON_FLUSH": report},
    "generic": {
        "MODEL": "contract.Generic",
        "COUNT": None,
        "LIKED_AT": "liked_at",
        "ON_FLUSH": report,
        **OF_POSTS,
    },
    "generic_int": {"MODEL": "contract.GenericInt", "LIKED_AT": "liked_at", **OF_POSTS},
    "soft": {
        "MODEL": "contract.Soft",
        "ITEM": "post",
        "LIKED_AT": "liked_at",
        "WHERE": {"deleted": None},
        "ON_UNLIKE": {"deleted": 1},
        "ON_FLUSH": report,
    },
    "ballot": {
        "MODEL": "contract.Ballot",
        "ITEM": "post",
        "LIKED_AT": "liked_at",
        "KIND": "value",
        "KINDS": [1, -1],
        "COUNT": "like_count",
        "COUNTS": {1: "ups", -1: "downs"},
        "SCORE": "score",
        "ON_FLUSH": report_kinds,
    },
    "emoji": {
        "MODEL": "contract.Emoji",
        "ITEM": "post",
        "LIKED_AT": "liked_at",
        "KIND": "name",
        "KINDS": None,
        "MULTIPLE": True,
        "ON_FLUSH": report_kinds,
    },
}
SETTINGS["generic_soft"] = SETTINGS["soft"] | {"MODEL": "contract.GenericSoft", **OF_POSTS}
SETTINGS["generic_ballot"] = SETTINGS["ballot"] | {"MODEL": "contract.GenericBallot", **OF_POSTS}
IN_VIEWS = {
    *("like", "unlike", "set", "react", "unreact", "delete_item", "forget_user", "invalidate"),
    *("status", "status_many", "attach", "likers", "likers_many", "liked_by", "count_liked_by"),
    *("reactors", "reactors_many", "reacted_by", "count_reacted_by"),
}


class DjangoSite(Site):
    """With the API ``"atomic"``, each call of a view has a transaction, as in ``ATOMIC_REQUESTS``."""

    def start(self):
        likes = {self.table.name: SETTINGS[self.table.name] | {"OPTIONS": self.options}}
        self.enter_context(override_settings(FENCEPOST=settings.FENCEPOST | {"LIKES": likes}))
        types = apps.get_model("contenttypes", "ContentType").objects
        if self.database.is_new:
            with override_settings(SILENCED_SYSTEM_CHECKS=["fencepost.E010"]):  # Corrected below.
                call_command("migrate", run_syncdb=True, verbosity=0)
            if connection.vendor == "mysql":  # The default collation takes all emoji for equal.
                with connection.cursor() as cursor:
                    cursor.execute(
                        "ALTER TABLE contract_emoji MODIFY name VARCHAR(20) COLLATE utf8mb4_bin"
                    )
            types.all().delete()
            types.create(id=1, app_label="blog", model="post")
            types.create(id=2, app_label="contract", model="comment")
            types.create(id=POST, app_label="contract", model="post")
            types.create(id=PHOTO, app_label="contract", model="photo")
        types.clear_cache()
        self.callback(types.clear_cache)
        return self._open()

    def connect(self, url, **client_options):
        changes = {"LOCATION": url, "OPTIONS": settings.FENCEPOST["OPTIONS"] | client_options}
        with override_settings(FENCEPOST=settings.FENCEPOST | changes):
            return self._open()

    def _open(self):
        self.callback(get_client().close)  # No background load may outlive the database.
        if self.portal:
            self.callback(self.portal.call, get_async_client().aclose)
        return self.open_cache()

    def open_cache(self):
        if isinstance(self.table, ReactionTable):
            get_cache = get_async_reactions if self.portal else get_reactions
        else:
            get_cache = get_async_likes if self.portal else get_likes
        return get_cache(self.table.name)

    def intercept(self, rewrite):
        def wrapper(execute, statement, *details):
            return execute(rewrite(statement), *details)

        self.intercept_engine(get_engine(), rewrite)
        self.enter_context(connection.execute_wrapper(wrapper))

    def post(self, item):
        return model("Post")(id=item)

    def delete(self, *, items=(), users=(), commit=True):
        with transaction.atomic():
            model("Post").objects.filter(id__in=items).delete()
            model("User").objects.filter(id__in=users).delete()
            transaction.set_rollback(not commit)

    def call(self, cache, operation, *args, **kwargs):
        if self.api != "atomic" or operation not in IN_VIEWS:
            return super().call(cache, operation, *args, **kwargs)
        with transaction.atomic():
            return super().call(cache, operation, *args, **kwargs)
