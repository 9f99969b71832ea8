"""``manage.py migrate``, whose ``--check`` also reports fencepost's tables.

Those tables depend on the settings, so no migration could record whether they exist.
"""

from __future__ import annotations

import sys
from typing import Any

from fencepost.integrations.django.apps import tables_are_current
from fencepost.integrations.django.management.replaced import replaced_command

_Replaced: Any = replaced_command("migrate")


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
