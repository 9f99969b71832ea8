"""A site's Redis and database, behind proxies that count its traffic and can interrupt it."""

import asyncio
import contextlib
import threading
from pathlib import Path

import psycopg
import redis
from sqlalchemy import make_url

from fencepost.wire.resp import pack
from support.servers.hosted import HostedServer
from support.servers.mariadb import MariaDbProcess
from support.servers.proxy import LoopThread
from support.servers.valkey import ServerProcess

MAX_CONNECTIONS = 20
MAX_ARGUMENTS = 3999
MEMORY = "25mb"
SCHEMA = Path(__file__).parent / "sites" / "schema.sql"
READY_FOR_QUERY = b"Z\0\0\0\5"
KEY_SIZES = """
local sizes = {}
for n, key in ipairs(redis.call('KEYS', '*')) do
  sizes[n] = {key, redis.call('MEMORY', 'USAGE', key, 'SAMPLES', 0) or 0}
end
return sizes
"""
_mariadb_start = threading.Lock()


@contextlib.contextmanager
def mariadb_database():
    """Yield the URL of an empty database on a private MariaDB server."""
    with contextlib.ExitStack() as stack:
        with _mariadb_start:  # The first start fills a folder, whose own lock is per process.
            server = stack.enter_context(MariaDbProcess())
        yield server.create_database()


class RedisProxy(HostedServer):
    """A hosted plan on a TCP port, which limits connections and arguments."""

    def __init__(self, server):
        super().__init__(server, MAX_CONNECTIONS)
        self._tcp = True
        self.commands = 0
        self._pipeline = []
        self._recorded = None

    @contextlib.contextmanager
    def recording(self):
        """Yield a list that receives the bytes of each round trip's commands during a block."""
        self._recorded = []
        try:
            yield self._recorded
        finally:
            self._recorded = None

    def _end_pipeline(self, recorded):
        recorded.append(b"".join(self._pipeline))
        self._pipeline.clear()

    def _rewrite(self, frame):
        self.commands += 1
        if (recorded := self._recorded) is not None:
            if not self._pipeline:  # The commands of one read arrive before the loop runs again.
                asyncio.get_running_loop().call_soon(self._end_pipeline, recorded)
            self._pipeline.append(frame)
        if int(frame[1 : frame.index(b"\r")]) > MAX_ARGUMENTS:
            return pack(("EVAL", "return {err='ERR too many arguments'}", 0))
        return super()._rewrite(frame)


class DatabaseProxy(LoopThread):
    """Counts round trips. Its ``state`` is "up", "hanging", or "down" for new connections."""

    def __init__(self, postgres):
        super().__init__(tcp=True)
        self._upstream = postgres.home / ".s.PGSQL.5432"
        self.state = "up"
        self.statements = 0

    async def _serve(self, reader, writer):
        if self.state != "down":
            replies, upstream = await asyncio.open_unix_connection(self._upstream)
            await asyncio.gather(self._copy(reader, upstream), self._copy(replies, writer))

    async def _copy(self, reader, writer):
        with contextlib.closing(writer), contextlib.suppress(OSError):
            while data := await reader.read(1 << 16):
                while self.state == "hanging":  # noqa: ASYNC110 (another thread sets the state)
                    await asyncio.sleep(0.1)
                self.statements += data.count(READY_FOR_QUERY)
                writer.write(data)


class Servers:
    """A private Redis server and a private database, which end with the ExitStack ``stack``."""

    def __init__(self, postgres, stack):
        options = ("--maxmemory", MEMORY, "--rename-command", "CONFIG", "OWNER-CONFIG")
        server = ServerProcess("valkey", *options, port=0, aof="no", exempt=False)
        self.redis = stack.enter_context(server)
        self.redis_proxy = stack.enter_context(RedisProxy(self.redis))
        self.database_url = postgres.create_database()
        stack.callback(postgres.drop_database, self.database_url)
        self.database = make_url(self.database_url).database
        self.database_proxy = stack.enter_context(DatabaseProxy(postgres))
        self._dsn = postgres.dsn(self.database)
        self._owner = stack.enter_context(psycopg.connect(self._dsn, autocommit=True))
        self.sql("SET statement_timeout = '60s'")
        self.sql(SCHEMA.read_text())
        self.sql(f"ALTER DATABASE {self.database} CONNECTION LIMIT {MAX_CONNECTIONS}")

    @property
    def config(self):
        """The addresses that a site uses."""
        return {
            "redis": f"redis://127.0.0.1:{self.redis_proxy.port}",
            "database": self.database,
            "database_role": "web",
            "database_port": self.database_proxy.port,
        }

    @property
    def site_url(self):
        """The URL of the database with the site's role."""
        return f"postgresql+psycopg://web@127.0.0.1:{self.database_proxy.port}/{self.database}"

    def sql(self, statement, *parameters):
        """Run a statement as the database's owner, and return its rows."""
        cursor = self._owner.execute(statement, parameters or None)
        return [list(row) for row in cursor] if cursor.description else []

    def add_posts(self, posts):
        self.sql("INSERT INTO posts SELECT id, 'Post ' || id FROM unnest(%s::int[]) id", posts)
        self.sql("INSERT INTO scores SELECT unnest(%s::int[])", posts)
        self.sql("INSERT INTO answers SELECT unnest(%s::int[])", posts)

    def double_connection_limits(self):
        """Make room for the second set of processes of a rolling deploy."""
        self.redis_proxy.limit = 2 * MAX_CONNECTIONS
        self.sql(f"ALTER DATABASE {self.database} CONNECTION LIMIT {2 * MAX_CONNECTIONS}")

    def empty_redis(self):
        with redis.Redis.from_url(self.redis.url) as connection:
            connection.flushall()

    def revoke_ddl(self):
        """Leave the site's role only the rights to read and write the existing tables."""
        self.sql("REASSIGN OWNED BY web TO CURRENT_USER")
        self.sql("REVOKE CREATE ON SCHEMA public FROM web, PUBLIC")
        self.sql("GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA public TO web")
        self.sql("GRANT USAGE ON ALL SEQUENCES IN SCHEMA public TO web")

    @contextlib.contextmanager
    def transaction(self, statement, *parameters):
        """Run a statement, and keep its locks until the block ends."""
        with psycopg.connect(self._dsn, options="-c statement_timeout=60s") as connection:
            connection.execute(statement, parameters or None)
            yield connection

    def end_database_sessions(self):
        self.sql(
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity"
            " WHERE datname = current_database() AND usename = 'web'"
        )

    def key_sizes(self):
        """Return the bytes of memory that each key of Redis takes."""
        with redis.Redis.from_url(self.redis.url, socket_timeout=60) as connection:
            return dict(connection.eval(KEY_SIZES, 0))

    @contextlib.contextmanager
    def sessions(self, count):
        """Keep other keys in Redis during a block, which makes a scan take longer."""
        keys = [f"session:{number}" for number in range(count)]
        with redis.Redis.from_url(self.redis.url, socket_timeout=60) as connection:
            connection.mset(dict.fromkeys(keys, 1))
            try:
                yield
            finally:
                connection.delete(*keys)

    def stop_append_only_file(self):
        with redis.Redis.from_url(self.redis.url) as connection:
            connection.execute_command("OWNER-CONFIG", "SET", "appendonly", "no")

    def set_memory(self, size):
        with redis.Redis.from_url(self.redis.url) as connection:
            connection.execute_command("OWNER-CONFIG", "SET", "maxmemory", size)
