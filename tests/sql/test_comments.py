"""Comments do not hide a statement of ``save_many`` from its checks."""

import pytest
import sqlalchemy as sa

from fencepost.sql import controls
from fencepost.sql.user_code.save_many import parse_write

pytestmark = pytest.mark.parametrize("comment", ["--\n", "-- it's\n--\n", "/* where\n */", "/**/"])


def test_write_is_recognized(comment):
    write = parse_write(f"{comment}INSERT {comment} INTO prices VALUES ('--')")
    assert (write.verb, write.table) == ("insert", "prices")
    assert write.statement.split() == ["INSERT", "INTO", "prices", "VALUES", "('--')"]


def test_missing_table_is_not_blamed_on_a_value(comment, sqlite_url):
    with sa.create_engine(sqlite_url, poolclass=sa.NullPool).connect() as connection:
        with pytest.raises(sa.exc.DBAPIError) as failure:
            connection.exec_driver_sql(f"{comment}INSERT INTO missing VALUES (?)", (1,))
        assert controls.fails_without_values(connection, failure.value)
