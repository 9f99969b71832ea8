import os
from pathlib import Path

import django

DATA = Path(os.environ.get("BLOG_DATA", Path(__file__).parents[1] / "data"))
DATA.mkdir(exist_ok=True)

DEBUG = True
SECRET_KEY = os.environ.get("BLOG_SECRET_KEY", "for local use only")
ROOT_URLCONF = "blog.views"
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
STATIC_URL = "static/"

if "BLOG_POSTGRES" in os.environ:  # The driver reads PGHOST, PGPORT, PGUSER and PGPASSWORD.
    database = {"ENGINE": "django.db.backends.postgresql", "NAME": os.environ["BLOG_POSTGRES"]}
else:
    database = {
        "ENGINE": "django.db.backends.sqlite3",
        "NAME": DATA / "blog.sqlite3",
        "OPTIONS": {"transaction_mode": "IMMEDIATE"},  # Requests wait for the worker's writes.
    }
DATABASES = {"default": {**database, "ATOMIC_REQUESTS": True}}

TEMPLATES = [
    {
        "BACKEND": "django.template.backends.django.DjangoTemplates",
        "APP_DIRS": True,
        "OPTIONS": {
            "context_processors": [
                "django.template.context_processors.request",
                "django.contrib.auth.context_processors.auth",
                "django.contrib.messages.context_processors.messages",
            ]
        },
    }
]
MIDDLEWARE = [
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.middleware.csrf.CsrfViewMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
    "django.contrib.messages.middleware.MessageMiddleware",
]
SESSION_ENGINE = "django.contrib.sessions.backends.cached_db"

INSTALLED_APPS = [
    "blog",
    "fencepost.integrations.django",
    "django.contrib.admin",
    "django.contrib.auth",
    "django.contrib.contenttypes",
    "django.contrib.messages",
    "django.contrib.sessions",
    "django.contrib.staticfiles",
]
if django.VERSION < (6, 0):
    INSTALLED_APPS.append("django_tasks")

FENCEPOST = {
    "LOCATION": os.environ.get("FENCEPOST_URL", DATA / "server"),  # A Path starts a local server.
    "OUTBOX": "default",
    "LIKES": {"posts": {"MODEL": "blog.Like", "ITEM": "post", "USER": "visitor"}},
}
CACHES = {
    "default": {
        "BACKEND": "fencepost.integrations.django.FencepostCache",
        "OPTIONS": {"IGNORE_EXCEPTIONS": True},  # Pages stay up while Redis is down.
    }
}
TASKS = {"default": {"BACKEND": "fencepost.integrations.django.tasks.FencepostBackend"}}
