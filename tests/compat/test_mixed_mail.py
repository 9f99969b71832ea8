"""A worker of 2.0.0 cannot deliver a queued mail, but keeps it as a dead job."""

from compat.processes import started
from compat.test_mixed_deploy import MODELS, TASKS
from support.servers.smtp import SmtpServer


def test_mail_that_the_last_release_has_taken_can_be_replayed(server_url, namespace, tmp_path):
    (tmp_path / "blog").mkdir()
    for name, source in {"__init__": "", "models": MODELS, "tasks": TASKS}.items():
        (tmp_path / "blog" / f"{name}.py").write_text(source)
    with SmtpServer() as smtp, started("compat.site_django") as processes:
        old, new = processes.old, processes.new
        for process in (old, new):
            process.open(server_url, namespace, str(tmp_path))
        new.send_mail(smtp.port, "ann@example.test")
        old.work()
        assert smtp.mails == []
        assert len(new.replay_dead()) == 1
        new.work()
        assert smtp.recipients == ["ann@example.test"]
