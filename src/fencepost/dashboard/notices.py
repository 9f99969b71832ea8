"""The names of the actions, and the notices that follow them.

A redirect carries only the code of its notice, so a link cannot supply a message of its own.
"""

from typing import Final

ACTIONS: Final = {
    "pause": ("Pause", "queue"),
    "resume": ("Resume", "queue"),
    "retry-now": ("Run all retries now", "queue"),
    "retry": ("Replay a dead job", "queue"),
    "discard": ("Discard a dead job", "queue"),
    "run": ("Run a job now", "queue"),
    "cancel": ("Cancel a job", "queue"),
    "replay-jobs": ("Replay matching dead jobs", "queue"),
    "discard-jobs": ("Discard matching dead jobs", "queue"),
    "run-jobs": ("Run matching retrying jobs now", "queue"),
    "cancel-jobs": ("Cancel matching retrying jobs", "queue"),
    "run-schedule": ("Run a schedule now", "queue"),
    "replay-dead-letters": ("Replay dead letters", "journal"),
    "discard-dead-letters": ("Discard dead letters", "journal"),
    "invalidate": ("Invalidate a key", "cache"),
}
"""The label of each action, and the kind of thing that its ``name`` parameter names."""

NOTICES: Final = {
    "pause": "The queue was paused. Running jobs continue.",
    "retry-now": "All jobs that were waiting for a retry are now due.",
    "run": "The job is now due.",
    "not-run": "Nothing was changed. The job has started, ended or changed meanwhile.",
    "run-schedule": "A run of the schedule is now due.",
    "running": "Nothing was changed. The schedule is already running.",
    "resume": "The queue was resumed.",
    "retry": "The job was replayed.",
    "expired": "The job has expired, so it stays dead. If it should still run, send it again. "
    "Otherwise discard it.",
    "discard": "The job was discarded.",
    "replaced": "Nothing was changed, because this is no longer the job that the page showed. "
    "Check its arguments and its error.",
    "unchanged": "Nothing was changed. The job may already have been replayed or discarded.",
    "cancelled": "The job was cancelled.",
    "stopped": "The job was cancelled. Its handler may continue until its worker notices.",
    "started": "Nothing was changed. The job has started meanwhile; cancel it again to stop it.",
    "changed": "The job was not cancelled, because it has changed meanwhile. Check its arguments.",
    "ended": "Nothing was changed. The job has finished or died meanwhile.",
    "saved": "The selected dead letters were saved to the database.",
    "partly-saved": "Some dead letters were saved to the database. The others are listed below.",
    "none-saved": "Nothing was saved. The database still rejects the selected changes, or newer "
    "ones have replaced them.",
    "requeued": "The selected dead letters are back in the journal. A flusher will save them.",
    "discarded": "The selected dead letters were discarded.",
    "gone": "Nothing was changed. The selected dead letters no longer exist, or newer ones "
    "have replaced them.",
    "invalidated": "The entry was invalidated.",
    "missing": "There was no entry. Any load in progress was revoked.",
    "unsaved": "The entry was kept, because its value has not reached the database.",
}

NOT_DONE: Final = {
    f"not-done-{action}": f"“{label}” was not done, because you had to sign in first. "
    "If it is still needed, repeat it."
    for action, (label, _) in ACTIONS.items()
}
