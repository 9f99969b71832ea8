"""Undo the ``task_options`` of a test."""

from fencepost.integrations.django.tasks.options import declared


def forget_options():
    """Keep those of fencepost's own tasks, which are declared only at their first import."""
    for path in [*declared]:
        if not path.startswith("fencepost."):
            del declared[path]
