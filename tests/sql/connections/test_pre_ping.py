"""A statement that commits by itself also does so after the pool's pre-ping."""

import pytest
import sqlalchemy as sa

from fencepost._core import undocumented
from fencepost.sql.transactions import autocommit, transact


@pytest.mark.parametrize("protected", [True, False])
def test_single_statement_is_committed_with_pg8000(postgres_url, monkeypatch, protected):
    if not protected:
        monkeypatch.setattr(undocumented, "pg8000_in_transaction", lambda driver: False)
    url = sa.make_url(postgres_url)
    query = {"unix_sock": f"{url.query['host']}/.s.PGSQL.5432"}
    url = url.set(drivername="postgresql+pg8000", query=query)
    engine = sa.create_engine(url, pool_pre_ping=True)
    transact(engine, lambda db: db.exec_driver_sql("CREATE TABLE notes (n int)"), write=True)
    autocommit(engine, lambda db: db.exec_driver_sql("INSERT INTO notes VALUES (1)"))
    rows = autocommit(engine, lambda db: db.scalar(sa.text("SELECT count(*) FROM notes")))
    engine.dispose()
    assert rows == int(protected)
