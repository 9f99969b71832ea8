"""Sentry, which listens to each request and statement. Without a DSN, it sends nothing."""

import sentry_sdk
from sentry_sdk.integrations.redis import RedisIntegration


def start_sentry(*integrations):
    sentry_sdk.init(
        dsn="",
        release="rehearsal",
        auto_enabling_integrations=False,  # They would import the other sites' frameworks.
        integrations=[RedisIntegration(), *integrations],
    )
