"""Error handling of the top-level command."""

from click.testing import CliRunner

from fencepost.cli import main


def test_usage_error_escapes_control_characters():
    result = CliRunner().invoke(main, ["leaders", "\x1b]0;title\x07"])
    assert result.exit_code == 2
    assert r"\x1b]0;title\x07" in result.output
