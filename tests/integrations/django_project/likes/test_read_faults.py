"""Tables that no read or like can use fail ``check``, ``doctor`` and ``migrate``, unless a migration is due."""

import contextlib
import io
import json
import uuid

import pytest
from django.conf import settings
from django.core.management import CommandError, call_command
from django.db import connection

from fencepost import FencepostError
from fencepost.integrations.django.db.database import get_engine
from fencepost.integrations.django.likes import get_reactions
from integrations.django_project.like_site import on_every_database, on_sqlite, unseen
from integrations.django_project.likes.test_reactions import model, site, table_notes

__all__ = ["site"]
on_postgres = pytest.mark.parametrize("database_url", ["postgres"], indirect=True)
EMOJI = "ALTER TABLE qa_emoji MODIFY name VARCHAR(20) NOT NULL COLLATE"
ONE_KIND = "CREATE UNIQUE INDEX one_kind ON qa_emoji (answer_id, user_id)"
RENAME = "ALTER TABLE qa_vote RENAME COLUMN value TO old"
RENAME_BACK = "ALTER TABLE qa_vote RENAME COLUMN old TO value"
TEXT_USER = """
    ALTER TABLE qa_vote RENAME user_id TO old; ALTER TABLE qa_vote ADD user_id varchar(20)
"""
TRIGGER = """
    CREATE FUNCTION bump() RETURNS trigger LANGUAGE plpgsql
    AS 'BEGIN UPDATE qa_answer SET total = total + 1; RETURN NULL; END';
    CREATE CONSTRAINT TRIGGER bump AFTER INSERT ON qa_vote INITIALLY DEFERRED
    FOR EACH ROW EXECUTE FUNCTION bump()
"""
FAULTS = {
    "collation": (
        "mariadb",
        "emoji",
        {"MULTIPLE": True},
        f"{EMOJI} utf8mb4_general_ci, ADD UNIQUE (answer_id, user_id, name)",
        "utf8mb4_general_ci",
    ),
    "character set": ("mariadb", "emoji", {}, f"{EMOJI} utf8mb3_bin", "cannot store every kind"),
    "engine": ("mariadb", "stars", {}, None, "MyISAM"),
    "one kind": ("sqlite", "emoji", {"MULTIPLE": True}, ONE_KIND, "one row per item and user"),
    "user's type": ("postgres", "votes", {}, TEXT_USER, "cannot compare qa_vote.user_id"),
    "trigger": ("postgres", "votes", {}, TRIGGER, "deferred trigger bump"),
    **{
        f"column on {database}": (database, "votes", {}, RENAME, "does not match its declaration")
        for database in ("sqlite", "postgres", "mariadb")
    },
}


def run(*statements):
    with connection.cursor() as cursor:
        for statement in statements:
            cursor.execute(statement)


def doctor():
    output = io.StringIO()
    with contextlib.suppress(CommandError):
        call_command("fencepost_doctor", "--json", stdout=output)
    findings = json.loads(output.getvalue())["findings"]
    return [each for each in findings if (each["check"], each["level"]) == ("likes", "danger")]


def migrate(*args, **options):
    call_command("migrate", *args, verbosity=0, skip_checks=False, stderr=io.StringIO(), **options)


def check():
    call_command("check", databases=["default"], stdout=io.StringIO(), stderr=io.StringIO())


def assert_refused(cause):
    for command in check, migrate:
        with pytest.raises(CommandError, match=cause):
            command()
    assert cause in doctor()[0]["text"]


def assert_accepted():
    check()
    assert doctor() == []


@pytest.fixture
def add_migration(configure, tmp_path, monkeypatch):
    """A function that gives an app one unapplied migration."""
    monkeypatch.syspath_prepend(tmp_path)

    def add(app, sql="SELECT 1"):
        folder = tmp_path / f"migrations_{uuid.uuid4().hex}"
        folder.mkdir()
        (folder / "__init__.py").touch()
        (folder / "0001_step.py").write_text(
            "from django.db import migrations\n"
            "class Migration(migrations.Migration):\n"
            "    atomic = False\n"
            f"    operations = [migrations.RunSQL({sql!r}, 'SELECT 1')]\n"
        )
        monkeypatch.syspath_prepend(tmp_path)  # This drops the cached listing of the folder.
        configure(MIGRATION_MODULES=settings.MIGRATION_MODULES | {app: folder.name})

    return add


@pytest.mark.parametrize(
    ("database_url", "shape", "changes", "statement", "cause"),
    FAULTS.values(),
    ids=FAULTS,
    indirect=["database_url"],
)
def test_fault_that_makes_the_entry_unusable_is_an_error(site, shape, changes, statement, cause):
    site.declare(shape)
    call_command("migrate", run_syncdb=True, verbosity=0)
    answer, reader = model("Answer").objects.create(), model("Reader").objects.create()
    if statement is None:  # MyISAM has no foreign keys.
        run("RENAME TABLE qa_star TO old", "CREATE TABLE qa_star ENGINE MyISAM SELECT * FROM old")
    else:
        run(statement)
    site.declare(shape, **changes)
    assert_refused(cause)
    reactions = get_reactions("qa")
    with pytest.raises(FencepostError):
        reactions.react(answer, reader, site.up)
    with pytest.raises(FencepostError, match=cause):
        reactions.check(on_down="log")


@on_every_database
def test_error_waits_for_the_migrations_of_its_app(site, add_migration):
    reactions, answer, _ = site.start("votes")
    run(RENAME)
    add_migration("qa", RENAME_BACK)
    assert_accepted()
    migrate()
    assert reactions.status(answer).total == 0


@on_sqlite
def test_fault_is_a_hint_until_the_last_migration_has_left_it(site, add_migration):
    site.start("emoji", MULTIPLE=True)
    run(ONE_KIND)
    add_migration("qa")
    assert_accepted()
    (hint,) = table_notes()
    assert (hint.id, "one row per item" in hint.msg) == ("fencepost.I002", True)
    migrate(plan=True, stdout=io.StringIO())
    with pytest.raises(CommandError, match=r"(?s)E010.*The migrations have been applied"):
        migrate()
    assert_refused("one row per item")
    migrate("qa")  # Another app's migration may follow.
    migrate("qa", "zero")  # A rollback must stay possible.


@on_sqlite
def test_migration_of_another_app_can_correct_the_fault(site, add_migration):
    site.start("votes")
    run(RENAME)
    add_migration("fencepost", RENAME_BACK)
    with pytest.raises(CommandError, match="E010"):
        check()
    migrate()
    assert_accepted()


@on_every_database
def test_missing_table_is_an_error_once_migrations_should_have_created_it(site, add_migration):
    site.start("votes")
    run("DROP TABLE qa_vote")
    check()
    migrate()  # --run-syncdb or another tool may follow.
    assert "qa_vote is missing" in doctor()[0]["text"]
    add_migration("qa")
    assert_accepted()
    with pytest.raises(CommandError, match="qa_vote is missing"):
        migrate()


@on_sqlite
@pytest.mark.parametrize("reason", ["test database", "silenced"])
def test_fault_can_leave_the_commands_alone(site, configure, monkeypatch, reason):
    site.start("emoji", MULTIPLE=True)
    run(ONE_KIND)
    if reason == "silenced":
        configure(SILENCED_SYSTEM_CHECKS=["fencepost.E010"])
    else:
        config = connection.settings_dict
        monkeypatch.setitem(config["TEST"], "NAME", config["NAME"])
    check()
    migrate()


@on_sqlite
def test_doctor_reports_an_entry_that_cannot_be_used(site):
    site.start("votes")
    site.declare("votes", KINDS=["up"])
    assert "LIKES['qa'] cannot be used" in doctor()[0]["text"]


@on_postgres
@pytest.mark.parametrize("has_own_role", [True, False], ids=["migration role", "only role"])
def test_policy_stops_the_owner_only_if_the_application_has_no_other_role(
    site, connect_database, database_url, has_own_role
):
    site.start("votes")
    owner, app = (f"r{uuid.uuid4().hex}" for _ in range(2))
    run(
        f"CREATE ROLE {owner} LOGIN; CREATE ROLE {app} LOGIN",
        f"GRANT ALL ON ALL TABLES IN SCHEMA public TO {owner}; GRANT ALL ON SCHEMA public TO {owner}",
        f"ALTER TABLE qa_vote OWNER TO {owner}, ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY",
        f"CREATE POLICY everything ON qa_vote TO {app} USING (true)",
        f"GRANT ALL ON qa_vote TO {app}" if has_own_role else "SELECT 1",
    )
    get_engine().dispose()
    connection.close()
    connection.settings_dict["USER"] = owner
    if has_own_role:
        assert_accepted()
        migrate()
    else:
        assert_refused("row-level security hides rows")


@on_every_database
@pytest.mark.parametrize("shape", ["votes", "stars"])
def test_one_unfilled_column_is_an_error_until_the_printed_repair(site, shape):
    _, _, readers = site.start(shape)
    for reader, kind in zip(readers, (site.up, site.up, site.down), strict=True):
        site.create(reader, kind)
    if shape == "stars":  # A text column can hold what is no item's id.
        row = site.rows.values("content_type_id", "user_id", "stars").first()
        unseen(model("Star")).bulk_create(
            model("Star")(object_id=text, **row) for text in ("undefined", "9" * 20)
        )
    model("Answer").objects.update(score=0)
    assert_accepted()
    model("Answer").objects.update(downs=0)
    assert_refused("have 0 in the field qa.Answer.downs")
    assert "`manage.py fencepost_likes repair qa`" in doctor()[0]["fix"]
    call_command("fencepost_likes", "repair", "qa", stdout=io.StringIO())
    assert_accepted()
    migrate()
    assert site.columns()[:3] == (2, 1, 3)


@on_sqlite
def test_unfilled_column_waits_for_the_migration_that_fills_it(site, add_migration):
    _, _, readers = site.start("votes")
    site.create(readers[0], 1)
    model("Answer").objects.update(ups=0)
    add_migration("qa", "UPDATE qa_answer SET ups = 1")
    assert_accepted()
    migrate()


@on_postgres
def test_migrate_needs_no_tenant_although_the_site_does(site):
    site.start("votes")
    owner = f"r{uuid.uuid4().hex}"
    run(
        f"CREATE ROLE {owner} LOGIN",
        f"GRANT ALL ON ALL TABLES IN SCHEMA public TO {owner}; GRANT ALL ON SCHEMA public TO {owner}",
        f"ALTER TABLE qa_vote OWNER TO {owner}, ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY",
        "ALTER TABLE qa_vote ADD tenant text",
        "CREATE POLICY tenant ON qa_vote USING (tenant = current_setting('app.tenant', true))",
    )
    get_engine().dispose()
    connection.close()
    connection.settings_dict["USER"] = owner
    migrate()
    with pytest.raises(CommandError, match="set that tenant"):
        check()
    assert "set that tenant" in doctor()[0]["text"]


@on_sqlite
def test_site_that_has_saved_a_like_is_not_sampled(site, monkeypatch):
    reactions, answer, readers = site.start("votes")
    reactions.react(answer, readers[0], site.up)
    reactions.drain()
    monkeypatch.setattr("fencepost.likes.sql.checks.access.unfilled_column", pytest.fail)
    check()
