"""A setting with an obvious meaning is corrected, and one that cannot work is named."""

import os
from pathlib import Path

import pytest
from click.testing import CliRunner

from fencepost import Refused
from fencepost._core.typed import host_names, local_path, service_url
from fencepost.campus.settings import Settings
from fencepost.campus.web import forms, render
from fencepost.cli.main import main
from fencepost.dashboard.access import AccessPolicy
from fencepost.server import installation


@pytest.fixture(autouse=True)
def _clean_environment(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    for name in [name for name in os.environ if name.startswith("FENCEPOST_")]:
        monkeypatch.delenv(name)


@pytest.mark.parametrize(
    ("typed", "names"),
    [
        ("A.example:8443", ["a.example"]),
        ("https://a.example/campus/", ["a.example"]),
        ("a.example, b.example\n", ["a.example", "b.example"]),
        ("[2001:db8::1]:80 2001:db8::2", ["[2001:db8::1]", "[2001:db8::2]"]),
        ("münchen.example", ["xn--mnchen-3ya.example"]),
    ],
)
def test_host_names_are_taken_from_urls_and_lists(typed, names):
    assert host_names([typed]) == names
    settings = Settings(allow_hosts=(typed,), token="long enough")
    assert all(map(settings.serves, names))
    assert list(settings.warnings()) == []
    assert AccessPolicy(None, None, True, typed)._hosts >= {name.strip("[]") for name in names}


def test_pasted_settings_are_corrected_and_useless_ones_are_named():
    settings = Settings(
        host="[::1]",
        root_path="campus/\n",
        allow_hosts=("*.example.org",),
        oidc_issuer="https://id.example/.well-known/openid-configuration\n",
        oidc_client_id="campus\n",
        admins=("a@example.org,b@example.org", "sub:x,y", "<c@example.org>"),
    )
    assert (settings.host, settings.root_path) == ("::1", "/campus")
    assert (settings.oidc_issuer, settings.oidc_client_id) == ("https://id.example", "campus")
    assert settings.admins[:3] == ("a@example.org", "b@example.org", "sub:x,y")
    hosts, admins = settings.warnings()
    assert ("*.example.org" in hosts, "<c@example.org>" in admins) == (True, True)


def test_blank_token_is_refused():
    with pytest.raises(Refused, match="token"):
        Settings(token=" " * 20)
    with pytest.raises(Refused, match="token"):
        AccessPolicy(" " * 20, None, False, ())


def test_home_is_expanded_unless_data_exists_under_the_literal_name(tmp_path, caplog):
    assert local_path("~/campus\n") == f"{tmp_path}/home/campus"
    assert service_url(" sqlite:///~/a.db\n") == f"sqlite:///{tmp_path}/home/a.db"
    Path("~/campus").mkdir(parents=True)
    assert local_path("~/campus") == "~/campus"
    assert "used as it is written" in caplog.text


@pytest.mark.parametrize(("setting", "warns"), [("europe/berlin", False), ("Berlin", True)])
def test_time_zone_is_corrected_or_named(monkeypatch, caplog, setting, warns):
    monkeypatch.setenv("TZ", setting)
    zone = render.zone.__wrapped__()
    assert warns or zone.key == "Europe/Berlin"
    assert (f"TZ={setting!r}" in caplog.text) == warns
    rule = forms.reminder_rule({"zone": "america/new york", "days": 1, "at": "18:00"})
    assert rule.zone == "America/New_York"


@pytest.mark.parametrize("same_server", [True, False])
def test_commands_use_the_folders_namespace_on_its_server(server_url, same_server):
    Path(".data").mkdir()
    recorded = server_url if same_server else "redis://other.invalid"
    installation.update(Path(".data"), namespace="recorded", url=recorded)
    result = CliRunner().invoke(
        main, ["doctor", "--json"], env={"FENCEPOST_URL": f" {server_url}\n"}
    )
    assert f'"namespace":"{"recorded" if same_server else "fp"}"' in result.stdout.replace(" ", "")


def test_misspelled_variable_is_named(caplog):
    CliRunner().invoke(main, ["serve", "--help"], env={"FENCEPOST_ALLOW_HOSTS": "a.example"})
    assert "did you mean FENCEPOST_ALLOW_HOST?" in caplog.text
