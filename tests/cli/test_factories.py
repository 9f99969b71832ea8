"""Commands that reach their objects through an application factory."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import click
import pytest

from fencepost.cli.params import load_object
from support import preloaded

APPLICATION = """
from flask import Flask, current_app
from fencepost.integrations.flask import FlaskClient

client = FlaskClient(namespace={namespace!r})
mail, reports = client.jobs("mail"), client.jobs("reports")

@mail.job()
def greet():
    print("greeting from", current_app.name, flush=True)

def create_app():
    print("creating", flush=True)
    app = Flask("blog")
    app.config.update(FENCEPOST_URL={url!r}, FENCEPOST_OPTIONS=dict(timeout=30))
    client.init_app(app)
    app.mail, app.reports = mail, reports
    greet.named("only", remember=600).send()
    return app
"""
CLOSED = """
from fencepost import Client

with Client.from_url({url!r}, namespace={namespace!r}) as client:
    mail = client.jobs("mail")
    sms = client.jobs("sms")
"""
REOPENING_HOOK = """
lifespan = client.lifespan()
mail.on_startup(lambda: lifespan.__enter__())
"""


@pytest.fixture
def folder(tmp_path: Path, server_url: str, namespace: str) -> Path:
    (tmp_path / "blog.py").write_text(APPLICATION.format(url=server_url, namespace=namespace))
    return tmp_path


def work(folder: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "fencepost", "jobs", "work", "--burst", *arguments]
    return subprocess.run(command, cwd=folder, check=False, capture_output=True, text=True)


def test_queues_share_one_application(folder: Path) -> None:
    run = work(folder, "blog:create_app().mail", "blog:create_app().reports")
    assert run.returncode == 0, run.stderr
    assert run.stdout.count("creating") == run.stdout.count("greeting from blog") == 1


def test_child_process_calls_the_factory(folder: Path) -> None:
    run = work(folder, "blog:create_app().mail", "--processes", "1")
    assert "greeting from blog" in run.stdout, run.stderr


@pytest.mark.parametrize(
    ("path", "message"), [("blog:mail", "init_app"), ("blog:client().mail", "is not a function")]
)
def test_mistake_is_reported_without_a_traceback(folder: Path, path: str, message: str) -> None:
    run = work(folder, path)
    assert run.returncode
    assert message in run.stderr
    assert "Traceback" not in run.stderr


def test_factory_takes_literal_arguments_and_runs_once_for_them() -> None:
    first = load_object("types:SimpleNamespace(config=['blog.settings:Live']).config")
    assert first == ["blog.settings:Live"]
    assert load_object('types:SimpleNamespace(config=["blog.settings:Live"]).config') is first
    assert load_object("types:SimpleNamespace(config=2).config") == 2
    assert load_object("pathlib:Path('blog.cfg').stem") == "blog"


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("loads()", "missing 1 required"),
        ("loads(production)", "must be literals"),
        ("loads(*['1'])", "must be literals"),
        ("loads(**options)", "once and without"),
        ("loads('1', **{'strict': False})", "once and without"),
        ("loads(s='1', s='2')", "once and without"),
        ("loads(", "expected package"),
        ("loads[0]", "expected package"),
    ],
)
def test_wrong_call_of_a_factory_is_a_usage_error(name: str, message: str) -> None:
    with pytest.raises(click.BadParameter, match=message):
        load_object(f"json:{name}")


def test_failure_inside_a_factory_keeps_its_traceback() -> None:
    with pytest.raises(TypeError):
        load_object("json:loads(1)")


@pytest.mark.parametrize(
    ("hook", "code"), [("", 1), (REOPENING_HOOK, 0)], ids=["closed", "reopened"]
)
def test_worker_names_the_cure_for_a_closed_client(tmp_path, server_url, namespace, hook, code):
    (tmp_path / "app.py").write_text(CLOSED.format(url=server_url, namespace=namespace) + hook)
    command = [sys.executable, "-m", "fencepost", "jobs", "work", "--burst", "app:mail"]
    run = preloaded.WORKER.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert run.returncode == code, run.stderr
    assert "create the client at module level, outside a `with` block" in run.stderr


def test_hook_of_one_queue_lets_all_start_with_a_closed_client(tmp_path, server_url, namespace):
    application = CLOSED.format(url=server_url, namespace=namespace) + REOPENING_HOOK
    (tmp_path / "app.py").write_text(application)
    command = [sys.executable, "-m", "fencepost", "jobs", "work", "--burst", "app:mail", "app:sms"]
    run = preloaded.WORKER.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert "working on sms" in run.stdout, run.stderr
