"""``manage.py migrate``, whose ``--check`` also reports fencepost's tables.

Those tables depend on the settings, so no migration could record whether they exist.
Django runs its checks before it migrates, so this command examines the like tables again afterwards.
"""

import sys
from typing import Any

from django.core.management import CommandError
from django.db.models.signals import post_migrate

from fencepost.integrations.django.apps import tables_are_current
from fencepost.integrations.django.checks import examine_like_tables, is_migrating
from fencepost.integrations.django.management.replaced import replaced_command

_Replaced: Any = replaced_command("migrate")


class Command(_Replaced):
    """Extends the project's ``migrate`` command."""

    def execute(self, *args: Any, **options: Any) -> Any:
        """Run the command. Until the migrations have been applied, the like tables only give hints."""
        with is_migrating.set(True):
            return super().execute(*args, **options)

    def handle(self, *args: Any, **options: Any) -> Any:
        """Migrate as usual, and then fail if likes cannot be read or their counts were never filled.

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
        checks_all = options.get("check_unapplied") and not options.get("app_label")
        if checks_all and not tables_are_current(options["database"]):
            self.stderr.write(
                "fencepost's tables are missing or outdated. Run `manage.py migrate`."
            )
            sys.exit(1)
        only_reports = options.get("plan") or options.get("check_unapplied") or options.get("prune")
        if not only_reports:
            # A migration may have imported totals, or added likes.
            shows_hints = options["database"] in changed and not options.get("skip_checks")
            self._examine_likes(options["database"], shows_hints)
        return output

    def _examine_likes(self, database: str, shows_hints: bool) -> None:
        messages = [each for each in examine_like_tables([database]) if not each.is_silenced()]
        for message in messages:
            if shows_hints and not message.is_serious():
                self.stderr.write(f"After migrating, {message}", self.style.WARNING)
        if errors := [str(each) for each in messages if each.is_serious()]:
            raise CommandError("\n".join([*errors, "The migrations have been applied."]))
