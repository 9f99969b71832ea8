"""A Django project with Django's own Redis cache. No job uses its database."""

from benches.job_apps import url

SECRET_KEY = "benchmark"
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}}
CACHES = {"default": {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": url()}}
