"""The settings that the manual recommends."""

from sentry_sdk.integrations.django import DjangoIntegration

from rehearsal.sites.common import CONFIG, SHARDS, TIMEOUT
from rehearsal.sites.monitoring import start_sentry

start_sentry(DjangoIntegration())

SECRET_KEY = "rehearsal"
ALLOWED_HOSTS = ["127.0.0.1"]
ROOT_URLCONF = f"{__package__}.views"
INSTALLED_APPS = [__package__, "django_tasks", "fencepost.integrations.django"]
DEFAULT_AUTO_FIELD = "django.db.models.AutoField"
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": CONFIG["database"],
        "USER": CONFIG["database_role"],
        "HOST": "127.0.0.1",
        "PORT": CONFIG["database_port"],
        "CONN_MAX_AGE": 60,
        "CONN_HEALTH_CHECKS": True,
    }
}
CACHES = {
    "default": {
        "BACKEND": "fencepost.integrations.django.FencepostCache",
        "TIMEOUT": 1800,
        "OPTIONS": {"IGNORE_EXCEPTIONS": True, "timeout": TIMEOUT},
    }
}
TASKS = {
    "default": {
        "BACKEND": "fencepost.integrations.django.tasks.FencepostBackend",
        "OPTIONS": CONFIG.get("task_options", {}),
    }
}
FENCEPOST = {
    "LOCATION": CONFIG["redis"],
    "OPTIONS": {"timeout": TIMEOUT},
    "OUTBOX": "default",
    "LIKES": {
        "posts": {
            "MODEL": "django_site.Like",
            "ITEM": "post",
            "OPTIONS": {"shards": SHARDS},
            "ON_FLUSH": f"{__package__}.models.on_flush",
        }
    },
}

if size := CONFIG.get("pool_size"):
    pool = {"min_size": size, "timeout": 5}
    DATABASES["default"] |= {"CONN_MAX_AGE": 0, "OPTIONS": {"pool": pool}}

if CONFIG.get("sync_middleware"):
    MIDDLEWARE = [f"{__package__}.views.sync_middleware"]

if CONFIG.get("tenants"):
    CACHES["default"]["KEY_FUNCTION"] = f"{__package__}.tenants.make_key"

if CONFIG.get("plain_likes"):
    FENCEPOST["LIKES"]["posts"] |= {"COUNT": None, "ON_FLUSH": None}

if CONFIG.get("votes"):
    INSTALLED_APPS.append(f"{__package__}.forum")
    FENCEPOST["LIKES"]["votes"] = {
        "MODEL": "forum.Vote",
        "ITEM": "answer",
        "KIND": "is_up",
        "COUNTS": {True: "ups", False: "downs"},
        "OPTIONS": {"shards": SHARDS, "keep_warm": True},
    }
    FENCEPOST["LIKES"]["emoji"] = {
        "MODEL": "forum.Reaction",
        "ITEM": "post",
        "KIND": "emoji",
        "KINDS": None,
        "MULTIPLE": True,
        "OPTIONS": {"shards": SHARDS},
    }

if CONFIG.get("alerts"):
    LOGGING = {
        "version": 1,
        "disable_existing_loggers": False,
        "handlers": {"alerts": {"class": f"{__package__}.alerts.AlertHandler", "level": "ERROR"}},
        "loggers": {"fencepost.jobs": {"handlers": ["alerts"]}},
    }
