"""The plugin that keeps Alembic's autogenerate from dropping fencepost's tables.

Every ``import alembic`` loads this module, and fails if it does. It therefore lives outside the
package and imports nothing from it: the application may use an older SQLAlchemy.
"""

import logging
from collections.abc import Iterator
from types import ModuleType
from typing import Final

lazy from alembic.autogenerate.api import AutogenContext
lazy from alembic.operations.ops import UpgradeOps
lazy from alembic.runtime.plugins import Plugin
lazy from alembic.util import PriorityDispatchResult

_PREFIX: Final = "fencepost_"


class _Plugin(ModuleType):
    """Alembic's entry point. Some releases expect a module, and 1.18.0 iterates over modules."""

    def __iter__(self) -> Iterator[ModuleType]:
        yield self

    def setup(self, plugin: Plugin) -> None:
        from alembic.util import DispatchPriority

        plugin.add_autogenerate_comparator(_keep_tables, "schema", priority=DispatchPriority.LAST)


def _keep_tables(
    context: AutogenContext, upgrade: UpgradeOps, schemas: object
) -> PriorityDispatchResult:
    """Remove the operations on fencepost's tables, unless the application's metadata has them."""
    from alembic.util import PriorityDispatchResult

    declared = {table.name for table in context.sorted_tables}
    names = [getattr(op, "table_name", None) or "" for op in upgrade.ops]
    if ours := {name for name in names if name.startswith(_PREFIX)} - declared:
        upgrade.ops[:] = [
            op for op, name in zip(upgrade.ops, names, strict=True) if name not in ours
        ]
        # Alembic has logged that they were removed, and an application's alembic.ini shows this logger.
        logging.getLogger("alembic.fencepost").info("Keeping the tables of fencepost as they are")
    return PriorityDispatchResult.CONTINUE


plugin: Final = _Plugin(__name__)
