"""A client refuses a setting that it would ignore, when it is created."""

import pytest

from fencepost import AsyncClient, AsyncQuorum, Client, Quorum, Refused

both_clients = pytest.mark.parametrize("kind", [Client, AsyncClient])


@pytest.fixture(autouse=True)
def url_in_environment(monkeypatch, server_url):
    monkeypatch.setenv("FENCEPOST_URL", server_url)


@both_clients
def test_namespace_variable_that_would_be_ignored_is_refused(kind, monkeypatch):
    monkeypatch.setenv("FENCEPOST_NAMESPACE", "staging")
    advice = r"'staging'.*namespace='fp' to keep them.*use_env_namespace=True"
    with pytest.raises(Refused, match=advice):
        kind.from_env()


@both_clients
@pytest.mark.parametrize(
    ("variable", "options", "expected"),
    [
        ("", {}, "fp"),
        ("fp", {}, "fp"),
        ("staging", {"namespace": "fp"}, "fp"),
        ("staging", {"use_env_namespace": True}, "staging"),
        ("staging", {"use_env_namespace": True, "namespace": "blog"}, "staging"),
        ("", {"use_env_namespace": True, "namespace": "blog"}, "blog"),
        ("", {"use_env_namespace": True}, "fp"),
    ],
)
def test_program_chooses_its_namespace(kind, monkeypatch, variable, options, expected):
    monkeypatch.setenv("FENCEPOST_NAMESPACE", variable)
    assert kind.from_env(**options).namespace == expected


@pytest.mark.parametrize(("follows", "jobs_left"), [(True, 1), (False, 0)])
def test_staging_leaves_productions_job_only_if_it_follows_the_variable(
    monkeypatch, namespace, follows, jobs_left
):
    with Client.from_env(namespace=namespace) as production:
        production.jobs("mail").task("welcome").send(7)
        monkeypatch.setenv("FENCEPOST_NAMESPACE", f"{namespace}-staging")
        with Client.from_env(namespace=namespace, use_env_namespace=follows) as staging:
            queue = staging.jobs("mail")
            queue.job(name="welcome")(lambda user: None)
            queue.worker().run(burst=True)
        assert production.jobs("mail").count().ready == jobs_left


@both_clients
def test_unknown_option_of_a_client_is_named(kind, server_url, tmp_path):
    with pytest.raises(TypeError, match="'defaults'"):
        kind.from_url(server_url, defaults="1.0")
    with pytest.raises(TypeError, match="'defaults'"):
        kind.from_env(defaults="1.0")
    with pytest.raises(TypeError, match="'defaults'"):
        kind.embedded(tmp_path, defaults=None)


@pytest.mark.parametrize("kind", [Quorum, AsyncQuorum])
def test_unknown_option_of_a_quorum_is_named(kind, tmp_path):
    with pytest.raises(TypeError, match="'defaults'"):
        kind.from_urls([f"unix://{tmp_path}/{name}" for name in "abc"], defaults="1.0")
