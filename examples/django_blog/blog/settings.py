import os
from pathlib import Path

import django

DATA = Path(os.environ.get("BLOG_DATA", Path(__file__).parents[1] / "data"))
DATA.mkdir(exist_ok=True)

DEBUG = True
SECRET_KEY = os.environ.get("BLOG_SECRET_KEY", "for local use only")
ROOT_URLCONF = "blog.views"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": DATA / "blog.sqlite3"}}
TEMPLATES = [{"BACKEND": "django.template.backends.django.DjangoTemplates", "APP_DIRS": True}]
MIDDLEWARE = [
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.middleware.csrf.CsrfViewMiddleware",
]
SESSION_ENGINE = "django.contrib.sessions.backends.cache"

INSTALLED_APPS = ["blog", "fencepost.integrations.django"]
if django.VERSION < (6, 0):
    INSTALLED_APPS.append("django_tasks")

FENCEPOST = {
    "LOCATION": os.environ.get("FENCEPOST_URL", DATA / "server"),  # A Path starts a local server.
    "OUTBOX": "default",
    "LIKES": {"posts": {"MODEL": "blog.Like", "ITEM": "post", "USER": "visitor"}},
}
CACHES = {"default": {"BACKEND": "fencepost.integrations.django.FencepostCache"}}
TASKS = {"default": {"BACKEND": "fencepost.integrations.django.tasks.FencepostBackend"}}
