"""Finds the commands that this app's commands of the same name extend."""

import os
from itertools import dropwhile
from typing import Any

from django.apps import apps
from django.core.management import find_commands, load_command_class

from fencepost.integrations.django.apps import FencepostConfig


def replaced_command(name: str) -> Any:
    """Return the command class that Django would run without this app. Another app may define it."""
    configs = dropwhile(lambda config: config.name != FencepostConfig.name, apps.get_app_configs())
    for config in list(configs)[1:]:
        if name in find_commands(os.path.join(config.path, "management")):
            return type(load_command_class(config.name, name))
    return type(load_command_class("django.core", name))
