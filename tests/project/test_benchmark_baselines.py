"""A baseline runs in a process without fencepost, whose listeners would slow it."""

import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]


def test_importing_the_clients_imports_no_fencepost():
    pytest.importorskip("pydantic")
    names = [path.stem for path in ROOT.glob("benches/clients/[a-z]*.py")]
    imports = "; ".join(f"import benches.clients.{name}" for name in names)
    program = f"import sys; {imports}; print('fencepost' in sys.modules)"
    assert (
        subprocess.check_output([sys.executable, "-c", program], cwd=ROOT, text=True) == "False\n"
    )


@pytest.mark.parametrize("side", ["fencepost", "plain"])
def test_only_fenceposts_own_side_may_import_it(monkeypatch, capfd, side):
    monkeypatch.syspath_prepend(ROOT)
    rounds = pytest.importorskip("benches.rounds")

    class Arguments(dict):
        """It names a side without passing that to the client."""

        def get(self, name, default=None):
            return side

    with rounds.client_process("local", "fencepost", None, Arguments(workload="hit")) as run:
        if side == "fencepost":
            assert run(0.01).calls
        else:
            with pytest.raises(RuntimeError, match="exited"):
                run(0.01)
            assert "has imported fencepost" in capfd.readouterr().err
