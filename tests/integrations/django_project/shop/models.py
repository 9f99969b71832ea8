"""Models of the kinds that sites cache."""

import uuid

from django.db import models


class Brand(models.Model):
    name = models.CharField(max_length=20)


class Label(models.Model):
    name = models.CharField(max_length=20)


class Product(models.Model):
    name = models.CharField(max_length=20)
    is_listed = models.BooleanField(default=True)
    brand = models.ForeignKey(Brand, models.CASCADE, null=True, related_name="products")
    labels = models.ManyToManyField(Label)


class Offer(Product):
    class Meta:
        proxy = True


class Book(Product):
    pages = models.IntegerField(default=0)


class Reloading(models.Model):
    class Meta:
        abstract = True

    def refresh_from_db(self, *args, **kwargs):
        super().refresh_from_db(*args, **kwargs)
        self.is_reloaded = True


class Sample(Product, Reloading):
    """Its mixin would come between a wrapper of ``Product`` and ``Model``."""

    class Meta:
        proxy = True


class Article(models.Model):
    """It chooses its own ``update_fields``, as Django's manual advises."""

    title = models.CharField(max_length=20)
    slug = models.CharField(max_length=20)
    views = models.IntegerField(default=0)

    def save(self, *, update_fields=None, **options):
        self.slug = self.title.lower()
        super().save(update_fields=update_fields and {*update_fields, "slug"}, **options)

    def hide(self):
        self.title = ""
        super().save()


class Coupon(models.Model):
    id = models.UUIDField(primary_key=True, default=uuid.uuid4)
    percent = models.IntegerField(default=10)


class Stock(models.Model):
    pk = models.CompositePrimaryKey("store", "shelf")
    store = models.IntegerField()
    shelf = models.IntegerField()
    units = models.IntegerField(default=0)


class Tracked(models.Model):
    """Its methods are bound to Django's at import, as the field trackers of libraries do."""

    name = models.CharField(max_length=20)

    save = models.Model.save
    save_base = models.Model.save_base
    refresh_from_db = models.Model.refresh_from_db
