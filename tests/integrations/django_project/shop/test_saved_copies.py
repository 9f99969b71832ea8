"""A whole ``save()`` of a cached instance is refused, because it would write old columns back."""

import contextlib
import copy
import pickle
import subprocess
import sys
import uuid

import pytest
from asgiref.sync import async_to_sync
from django.core.cache import cache as django_cache
from django.db import transaction
from django.db.models import signals
from django.forms import modelform_factory

from fencepost import Refused
from fencepost._serialization.rows import django_copies
from fencepost.cache import Codec


@pytest.fixture
def cached(native):
    """A function that returns the cached copy of a value."""

    def through_cache(value):
        native.set("value", value)
        return native.peek("value").value

    return through_cache


@pytest.fixture
def lamp(shop, cached):
    """A copy of a product that has been unlisted since."""
    lamp = cached(shop.Product.objects.get())
    shop.Product.objects.update(is_listed=False)
    return lamp


def refused():
    return pytest.raises(Refused, match="is a copy from a cache")


def stored(shop):
    return shop.Product.objects.values_list("name", "is_listed").get(pk=1)


def submit_form(product):
    modelform_factory(type(product), fields=["name"])({"name": "Desk"}, instance=product).save()


def submit_serializer(product):
    from rest_framework import serializers

    class Name(serializers.ModelSerializer):
        class Meta:
            model = type(product)
            fields = ("name",)

    serializer = Name(product, {"name": "Desk"}, partial=True)
    serializer.is_valid(raise_exception=True)
    serializer.save()


def with_key_as_text(product):
    product.pk = "1"
    product.save()


def without_a_field(product):
    del product.name
    product.save()


WHOLE_SAVES = {
    "save": lambda product: product.save(),
    "asave": lambda product: async_to_sync(product.asave)(),
    "force_update": lambda product: product.save(force_update=True),
    "using": lambda product: product.save(using="default", update_fields=None),
    "save_base": lambda product: product.save_base(),
    "copy": lambda product: copy.copy(product).save(),
    "deepcopy": lambda product: copy.deepcopy(product).save(),
    "manager": lambda product: product.brand.products.add(product, bulk=False),
    "form": submit_form,
    "serializer": submit_serializer,
    "key as text": with_key_as_text,
    "deleted attribute": without_a_field,
}


@pytest.mark.parametrize("save", WHOLE_SAVES.values(), ids=WHOLE_SAVES)
def test_whole_save_is_refused(shop, lamp, save):
    with refused():
        save(lamp)
    assert stored(shop) == ("Lamp", False)


def test_control_unmarked_copy_undoes_a_newer_change(shop, monkeypatch, request):
    monkeypatch.setattr(django_copies, "mark", lambda instances: None)
    request.getfixturevalue("lamp").save()
    assert stored(shop) == ("Lamp", True)


def test_result_of_a_miss_and_related_instances_are_copies(shop, native):
    @native.cached("brands", complete_key=True)
    def brands():
        return shop.Brand.objects.prefetch_related("products__labels")

    for _ in range(2):
        (brand,) = brands()
        (product,) = brand.products.all()
        for each in (brand, product, product.brand, product.labels.all()[0]):
            with refused():
                each.save()
        brand.products.filter(is_listed=True).get().save()  # This one comes from the database.


def test_refusal_sends_no_signal_and_leaves_the_transaction_usable(shop, lamp):
    def receiver(**_):
        pytest.fail("a refused save has sent a signal")

    signals.pre_save.connect(receiver)
    try:
        with transaction.atomic():
            with refused():
                lamp.save()
            assert stored(shop) == ("Lamp", False)
    finally:
        signals.pre_save.disconnect(receiver)


def test_named_fields_are_saved_and_the_instance_stays_a_copy(shop, lamp):
    lamp.name = "Desk"
    lamp.save(update_fields=["name"])
    lamp.save(update_fields=[])
    with refused():
        lamp.save()
    assert stored(shop) == ("Desk", False)


@pytest.mark.parametrize("submit", [submit_form, submit_serializer])
def test_row_that_is_read_again_can_be_edited(shop, lamp, submit):
    submit(shop.Product.objects.get(pk=lamp.pk))
    assert stored(shop) == ("Desk", False)


REFRESHES = {
    "all": lambda lamp: lamp.refresh_from_db(),
    "async": lambda lamp: async_to_sync(lamp.arefresh_from_db)(),
    "from a manager": lambda lamp: lamp.refresh_from_db(from_queryset=type(lamp).objects),
    "by name": lambda lamp: lamp.refresh_from_db(None, ["name", "is_listed", "brand"]),
    "in steps": lambda lamp: [
        lamp.refresh_from_db(fields=[name]) for name in ("name", "is_listed", "brand_id")
    ],
}


@pytest.mark.parametrize("refresh", REFRESHES.values(), ids=REFRESHES)
def test_refresh_of_all_fields_allows_a_whole_save(shop, lamp, refresh):
    twin = copy.copy(lamp)
    refresh(lamp)
    lamp.name = "Desk"
    lamp.save()
    with refused():
        twin.save()
    assert stored(shop) == ("Desk", False)


def test_partial_or_failed_refresh_does_not(shop, lamp):
    lamp.refresh_from_db(fields=["name"])
    lamp.refresh_from_db(fields=[])
    lamp.refresh_from_db(from_queryset=shop.Product.objects.only("name"))
    with pytest.raises(shop.Product.DoesNotExist):
        lamp.refresh_from_db(from_queryset=shop.Product.objects.filter(is_listed=True))
    with refused():
        lamp.save()


def test_copy_with_deferred_fields_saves_only_the_fields_that_its_caller_names(shop, cached):
    lamp = cached(shop.Product.objects.only("is_listed").get())
    with refused():
        lamp.save()
    lamp.save(update_fields=["is_listed"])
    assert lamp.name == "Lamp"  # Django refreshes this field to load it.
    with refused():
        lamp.save()
    lamp.refresh_from_db(fields=["is_listed"])
    lamp.save()


@pytest.mark.parametrize("deferred", [(), ["views"]])
def test_own_save_of_a_model_may_add_fields_but_not_avoid_the_check(shop, cached, deferred):
    shop.Article(title="A").save()
    article = cached(shop.Article.objects.defer(*deferred).get())
    article.title = "B"
    article.save(update_fields=["title"])
    for save in (article.save, article.hide):
        with refused():
            save()
    assert shop.Article.objects.values_list("title", "slug").get() == ("B", "b")


def test_inserts_are_allowed(shop, lamp, cached):
    for key in (None, 50):
        clone = copy.copy(lamp)
        clone.pk = key
        clone.save()
        clone.save()
    cached(shop.Product(name="Draft")).save()
    assert (shop.Product.objects.count(), stored(shop)) == (4, ("Lamp", False))
    shop.Product.objects.filter(pk=1).delete()
    lamp.save(force_insert=True)
    lamp.save()
    cached(shop.Coupon()).save()
    coupon = cached(shop.Coupon.objects.get())
    coupon.pk = uuid.uuid4()
    coupon.save()
    assert shop.Coupon.objects.count() == 2


def test_child_model_does_not_update_the_row_of_its_parent(shop, cached, lamp):
    book = cached(shop.Book.objects.create(name="Emma"))
    book.pk = None  # Its id still names the parent's row.
    for options in ({}, {"force_insert": True}):
        with refused():
            book.save(**options)
    book.id = None
    book.save()
    promoted = shop.Book(product_ptr_id=1)
    vars(promoted).update(vars(lamp))
    with refused():
        promoted.save()
    assert (shop.Book.objects.count(), stored(shop)) == (2, ("Lamp", False))


@pytest.mark.parametrize("model", ["Offer", "Stock", "Tracked"])
def test_other_kinds_of_model_follow_the_same_rules(shop, cached, model):
    fields = {"store": 1, "shelf": 2} if model == "Stock" else {"name": "Desk"}
    row = cached(getattr(shop, model).objects.create(**fields))
    with refused():
        row.save()
    row.refresh_from_db(fields=[field.name for field in row._meta.concrete_fields])
    row.save()


def test_wrappers_keep_a_subclass_and_templates_as_they_were(shop, lamp):
    sample = shop.Sample.objects.get()
    sample.refresh_from_db()
    assert sample.is_reloaded
    assert lamp.save_base.alters_data
    assert lamp.save.alters_data


def test_other_instances_are_saved_as_before(shop, client, cached, lamp):
    cached(own := shop.Product.objects.get())
    pickles = client.cache("pickles", codec=Codec(format="pickle", secret="s" * 16))
    own.save()
    for value in (own, lamp):
        assert b"fencepost._" not in pickle.dumps(value)  # Another release may read it.
        django_cache.set("lamp", value)
        django_cache.get("lamp").save()
        pickles.set("lamp", value)
        pickles.peek("lamp").value.save()


SITE = """
import sys
import django
from django.conf import settings

settings.configure(
    SECRET_KEY="example", ALLOWED_HOSTS=["*"], ROOT_URLCONF=__name__,
    INSTALLED_APPS=["django.contrib.contenttypes", "django.contrib.auth"],
    MIGRATION_MODULES={"auth": None, "contenttypes": None},
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
    SESSION_ENGINE="django.contrib.sessions.backends.signed_cookies",
    AUTHENTICATION_BACKENDS=[f"{__name__}.CachedBackend"],
    MIDDLEWARE=[
        "django.contrib.sessions.middleware.SessionMiddleware",
        "django.contrib.auth.middleware.AuthenticationMiddleware",
    ],
)
django.setup()
from django.contrib.auth.backends import ModelBackend
from django.contrib.auth.models import User, update_last_login
from django.core.management import call_command
from django.db.models import Model
from django.http import HttpResponse
from django.test import Client as Browser
from django.urls import path
from fencepost import Client, Refused

djangos_methods = dict(vars(Model))
client = Client.from_url(sys.argv[1], namespace=sys.argv[2])

@client.cache("users").cached()
def user(pk: int) -> User:
    return User.objects.get(pk=pk)

class CachedBackend(ModelBackend):
    def get_user(self, pk):
        return user(pk)

def rename(request):
    update_last_login(None, request.user)
    request.user.first_name = "Ann"
    try:
        request.user.save()
    except Refused:
        request.user.save(update_fields=["first_name"])
        return HttpResponse("refused")
    return HttpResponse("saved")

urlpatterns = [path("", rename)]
call_command("migrate", run_syncdb=True, verbosity=0)
(browser := Browser()).force_login(User.objects.create(username="ann"))
print(browser.get("/").text)
User.objects.update(is_active=False)
print(browser.get("/").text, *User.objects.values_list("first_name", "is_active").get())
print(all(vars(Model)[name] is member for name, member in djangos_methods.items()))
"""


def test_cached_user_of_a_request_is_not_reactivated_and_other_models_get_no_wrapper(
    server_url, namespace
):
    output = subprocess.check_output([sys.executable, "-c", SITE, server_url, namespace], text=True)
    assert output.splitlines() == ["refused", "refused Ann False", "True"]


@pytest.mark.parametrize("has_row", [False, True])
def test_unsaved_copy_may_only_insert_its_row(shop, cached, has_row):
    default = cached(shop.Product(pk=2, name="Default"))
    if has_row:
        shop.Product.objects.create(pk=2, name="Chosen")
    with refused() if has_row else contextlib.nullcontext():
        default.save()
    assert shop.Product.objects.get(pk=2).name == ("Chosen" if has_row else "Default")


def test_parent_of_a_copy_is_a_copy(shop, cached):
    book = cached(shop.Book.objects.create(name="Guide"))
    with refused():
        book.product_ptr.save()
    shop.Book.objects.get().product_ptr.save()


def test_copy_from_another_database_may_only_insert_its_row(shop, lamp):
    lamp._state.db = "replica"
    with refused():
        lamp.save(using="default")
    shop.Product.objects.all().delete()
    lamp.save(using="default")
    assert stored(shop) == ("Lamp", True)
