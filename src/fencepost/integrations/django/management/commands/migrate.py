"""``manage.py migrate``, whose ``--check`` also reports fencepost's tables.

Those tables depend on the settings, so no migration could record whether they exist.
"""

from __future__ import annotations

import os
import sys
from itertools import dropwhile
from typing import Any

from django.apps import apps
from django.core.management import find_commands, load_command_class

from fencepost.integrations.django.apps import FencepostConfig, tables_are_current


def _replaced_command() -> Any:
    """Return the command that Django would run without this one. Another app may define it."""
    configs = dropwhile(lambda config: config.name != FencepostConfig.name, apps.get_app_configs())
    for config in list(configs)[1:]:
        if "migrate" in find_commands(os.path.join(config.path, "management")):
            return type(load_command_class(config.name, "migrate"))
    return type(load_command_class("django.core", "migrate"))


_Replaced: Any = _replaced_command()


class Command(_Replaced):
    """Extends the project's ``migrate`` command."""

    def handle(self, *args: Any, **options: Any) -> Any:
        """Migrate as usual. With ``--check``, also fail if fencepost's tables need a migration."""
        output = super().handle(*args, **options)
        checks_all = options.get("check_unapplied") and not options.get("app_label")
        if checks_all and not tables_are_current(options["database"]):
            self.stderr.write(
                "fencepost's tables are missing or outdated. Run `manage.py migrate`."
            )
            sys.exit(1)
        return output
