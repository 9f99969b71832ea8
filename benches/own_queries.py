"""What a cache costs the application's own queries, because fencepost observes their transactions."""

from collections.abc import Iterator

from benches.clients.own_queries import PRODUCTS
from benches.peers import NotInstalled
from benches.rounds import Row, Settings, compare_clients
from support.servers.postgres import PostgresProcess, has_postgres
from support.servers.valkey import ServerProcess

SITES = {
    "SQLAlchemy request": "sqlalchemy",
    "SQLAlchemy request, with likes": "likes",
    "Django request": "django",
}


def run(settings: Settings) -> Iterator[Row]:
    """Compare a process that has used a cache with one that has not imported fencepost."""
    if not has_postgres():
        raise NotInstalled("PostgreSQL is not installed")
    with PostgresProcess() as database, ServerProcess(port=0, aof="everysec") as server:
        database.execute(
            f"""
            CREATE TABLE products (id int PRIMARY KEY, title text, price int);
            INSERT INTO products SELECT n, 'Desk ' || n, 7 FROM generate_series(1, {PRODUCTS}) n;
            CREATE TABLE likes (
                product_id int REFERENCES products, user_id int, PRIMARY KEY (product_id, user_id)
            );
            ANALYZE products
            """
        )
        for work, site in SITES.items():
            yield compare_clients(
                work,
                "own_queries",
                ["plain"],
                settings,
                None,
                site=site,
                url=server.url,
                database=database.url(),
            )
