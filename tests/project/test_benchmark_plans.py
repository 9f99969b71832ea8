"""A benchmark fails if its plain-SQL baseline has a bad plan."""

from pathlib import Path

import pytest

from support.require import require
from support.servers.postgres import PostgresProcess, has_postgres


def test_only_a_baseline_that_searches_its_tables_passes(monkeypatch):
    require("postgres", has_postgres())
    monkeypatch.syspath_prepend(Path(__file__).parents[2])
    plans = pytest.importorskip("benches.plans")
    search = "SELECT * FROM posts WHERE id = 7"
    scan = "SELECT * FROM posts WHERE id + 0 = 7"

    with PostgresProcess(**plans.SETTINGS) as database:

        def check(*statements):
            plans.check_plans(database, lambda: [*map(database.execute, statements)])

        database.execute(
            """CREATE TABLE posts AS SELECT generate_series(1, 5000) id;
            ALTER TABLE posts ADD PRIMARY KEY (id);
            ANALYZE posts"""
        )
        with pytest.raises(plans.UnfairBaseline, match=r"scans posts \(Seq Scan\)"):
            check(search, f"SELECT EXISTS ({scan})")
        with pytest.raises(plans.UnfairBaseline, match=r"scans posts \(Index"):
            check(f"SET enable_seqscan = off; {scan} ORDER BY id")
        with pytest.raises(plans.UnfairBaseline, match="no plan"):
            check("SELECT 1")
        check(search, f"SET application_name = fencepost; {scan}")
