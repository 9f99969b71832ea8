"""``manage.py flush``, which also empties the tables of the guards. Django empties only its models'.

A ``TransactionTestCase`` runs this command after each test. A receiver of ``post_migrate`` could not
replace it: ``serialized_rollback`` suppresses that signal, and applications send it without a flush.
"""

from typing import Any

from django.db import connections, transaction
from django.db.models.signals import post_migrate

from fencepost.integrations.django.clients import guarded_databases
from fencepost.integrations.django.management.replaced import replaced_command

_Replaced: Any = replaced_command("flush")


class Command(_Replaced):
    """Extends the project's ``flush`` command."""

    def handle(self, *args: Any, **options: Any) -> Any:
        """Flush as usual. Unless the user declines, also delete the keys and tokens of the guards."""
        confirmed = not options.get("interactive")

        def confirm(**_: object) -> None:
            nonlocal confirmed
            confirmed = True

        post_migrate.connect(confirm)  # Nothing else reveals the user's answer.
        try:
            output = super().handle(*args, **options)
        finally:
            post_migrate.disconnect(confirm)
        if confirmed and options.get("database") in guarded_databases():
            _empty_guards(options["database"])
        return output


def _empty_guards(using: str) -> None:
    connection = connections[using]
    existing = connection.introspection.table_names()
    with transaction.atomic(using), connection.cursor() as cursor:
        for table in ("fencepost_done", "fencepost_gate"):
            if table in existing:
                cursor.execute(f"DELETE FROM {table}")  # noqa: S608
