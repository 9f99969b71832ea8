"""The schemas of releases that do not exist yet."""

import shutil

from fencepost.sql.migrations import Schema

REVISION = """
from sqlalchemy import Column, Integer

revision = "{number:04d}"
down_revision = "{previous:04d}"
{mark}

def upgrade(migration):
    migration.add_column("{table}", Column("later_{number}", Integer))
"""


def later_release(schema, parent, table, additive):
    """Return a schema with a further revision per item of ``additive``. Each adds a column."""
    folder = parent / "revisions"
    shutil.copytree(schema.folder, folder, ignore=shutil.ignore_patterns("__pycache__"))
    for number, is_additive in enumerate(additive, len(schema.revisions) + 1):
        mark = "additive = True" if is_additive else ""
        text = REVISION.format(number=number, previous=number - 1, mark=mark, table=table)
        (folder / f"r{number:04d}_later.py").write_text(text, "utf-8")
    return Schema(schema.name, schema.tables, folder, schema.optional)
