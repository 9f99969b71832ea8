"""The commands and remedies that messages about a journal print.

A command names its cache. Without a name, ``fencepost likes`` acts on campus, and Django's command
acts on every entry of ``LIKES``.
"""

import shlex

from fencepost._core.text import printable


def like_command(action: str, name: str) -> str:
    """Return the commands that run an action on one like cache, for the CLI and for Django."""
    return (
        f"`fencepost likes {action} --app MODULE:NAME` (without --app for campus; in Django, "
        f"`manage.py fencepost_likes {action} {printable(shlex.quote(name))}`)"
    )


def wrong_database(feature: str, name: str) -> str:
    """Return the remedies for a journal that belongs to another database, the safest first."""
    is_likes = feature == "likes"
    adopt = like_command("adopt", name) if is_likes else "`fencepost cache adopt --app MODULE:NAME`"
    remedies = [
        "If the database URL is wrong, correct it",
        "If this is a separate site, such as staging, give it another namespace",
        f"If the database has moved, keep the namespace, and call adopt_database() or run {adopt}",
    ]
    if is_likes:
        discard = like_command("discard-journal", name)
        remedies.append(f"If it was reset, delete the pending likes permanently with {discard}")
    return ". ".join(remedies)
