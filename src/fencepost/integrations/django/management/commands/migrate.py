"""``manage.py migrate``, whose ``--check`` also reports fencepost's tables.

Those tables depend on the settings, so no migration could record whether they exist.
Django runs its checks before it migrates, so this command examines the like tables again afterwards.
"""

import sys
from typing import Any

from django.core.management.base import SystemCheckError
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
            self._examine_likes(options, has_changed=options["database"] in changed)
        return output

    def _examine_likes(self, options: dict[str, Any], *, has_changed: bool) -> None:
        # A migration may have imported totals, or added likes.
        shows_hints = has_changed and not options.get("skip_checks")
        errors = []
        for message in examine_like_tables([options["database"]]):
            if message.is_silenced():
                continue
            # After the migrations of one app, those of another may still correct the tables.
            may_be_corrected = options.get("app_label") and message.id == "fencepost.E010"
            if message.is_serious() and not may_be_corrected:
                errors.append(str(message))
            elif message.is_serious() or shows_hints:
                self.stderr.write(f"After migrating, {message}", self.style.WARNING)
        if errors:
            raise SystemCheckError("\n".join([*errors, "The migrations have been applied."]))
