"""``manage.py migrate``, whose ``--check`` also reports fencepost's tables.

Those tables depend on the settings, so no migration could record whether they exist.
Django runs its checks before it migrates, so this command examines the like tables again afterwards.
"""

import sys
from typing import Any

from django.core.management import CommandError
from django.db import connections
from django.db.models.signals import post_migrate

from fencepost.integrations.django.apps import is_test_database, tables_are_current
from fencepost.integrations.django.checks import check_like_tables, unfilled_counts
from fencepost.integrations.django.management.replaced import replaced_command

_Replaced: Any = replaced_command("migrate")


class Command(_Replaced):
    """Extends the project's ``migrate`` command."""

    def handle(self, *args: Any, **options: Any) -> Any:
        """Migrate as usual, and then fail if like counts were never filled.

        With ``--check``, also fail if fencepost's tables need a migration.
        """
        changed: set[str] = set()

        def record(using: str, plan: object = None, **_: object) -> None:
            if plan or options.get("run_syncdb"):
                changed.add(using)

        post_migrate.connect(record)
        try:
            output = super().handle(*args, **options)
        finally:
            post_migrate.disconnect(record)
        if not options.get("skip_checks"):  # A migration may have imported totals, or added likes.
            for note in check_like_tables(changed):
                if not note.is_silenced():
                    self.stderr.write(f"After migrating, {note}", self.style.WARNING)
        checks_all = options.get("check_unapplied") and not options.get("app_label")
        if checks_all and not tables_are_current(options["database"]):
            self.stderr.write(
                "fencepost's tables are missing or outdated. Run `manage.py migrate`."
            )
            sys.exit(1)
        only_reports = options.get("plan") or options.get("check_unapplied") or options.get("prune")
        # Each test run builds a new database, so no repair could reach it.
        if only_reports or is_test_database(connections[options["database"]]):
            return output
        if unfilled := unfilled_counts(options["database"]):
            raise CommandError("\n".join(unfilled))
        return output
