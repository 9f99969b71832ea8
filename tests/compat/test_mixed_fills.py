"""Django's cache of 2.0.0 reads and deletes a value that ``set()`` has stored after a miss."""

from compat.processes import started
from compat.test_mixed_deploy import MODELS, TASKS


def test_note_of_a_fill_loses_no_deletion(server_url, namespace, tmp_path):
    (tmp_path / "blog").mkdir()
    for name, source in {"__init__": "", "models": MODELS, "tasks": TASKS}.items():
        (tmp_path / "blog" / f"{name}.py").write_text(source)
    with started("compat.site_django") as processes:
        old, new = processes.old, processes.new
        for process in (old, new):
            process.open(server_url, namespace, str(tmp_path))
        old.begin()
        for key in ("loaded", "filled"):
            old.cache("delete", key)
            assert new.cache("get", key) is None
        new.load("loaded", 49)
        for key in ("loaded", "filled"):
            new.cache("set", key, 49)
        old.commit()
        assert old.cache("get_many", ["loaded", "filled"]) == {"filled": 49}
        old.cache("delete", "filled")
        assert new.cache("get", "filled") is None
