"""A child that was forked without Python's hooks uses nothing of its parent, whatever it calls first."""

import json
import subprocess
import sys


def shared_with_parent(env, *arguments):
    command = [sys.executable, "-m", "support.programs.hookless_fork", *arguments]
    return json.loads(subprocess.check_output(command, env=env))


def test_child_shares_nothing(site_env):
    assert shared_with_parent(site_env) == []


def test_control_child_shares_state_if_it_never_compares_process_ids(site_env):
    assert shared_with_parent(site_env, "control") == [
        "redis_connection",
        "sql_connection",
        "job_id",
        "renewer_of_async_locks",
    ]
