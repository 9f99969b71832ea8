"""A process that reads or changes reactions, through the reaction cache, plain SQL or an ORM."""

import itertools
import random
from collections import Counter, deque
from collections.abc import AsyncIterator, Callable, Iterator
from dataclasses import dataclass, replace
from typing import Any

from benches.clients import Round, RunRound, in_threads

POSTS = range(1, 1001)
KINDS = {"votes": [1, -1], "emoji": ["+1", "heart", "laugh", "hooray", "eyes", "rocket"]}
_POPULARITY = [*itertools.accumulate(post**-0.5 for post in POSTS)]
_DRAIN_EVERY = 200
_USERS_PER_STEP = 100  # A user's clicks are three times this far apart, so no flush merges them.


@dataclass
class Work:
    """What a process does.

    Attributes:
        database: A URL whose search path has this side's tables.
        site: ``votes`` or ``emoji``.
        call: ``page``, or the durability of a click.
    """

    url: str
    database: str
    site: str
    call: str

    def __post_init__(self) -> None:
        self.kinds = KINDS[self.site]
        self.multiple = self.site == "emoji"
        self.columns = {kind: f"n{number}" for number, kind in enumerate(self.kinds)}
        self._random = random.Random(self.call)

    def next_call(
        self, page: Callable[..., object], click: Callable[..., object]
    ) -> Callable[[], object]:
        """Reach the steady state, and return a function that makes one more call."""
        if self.call == "page":
            handler = page
            requests = itertools.cycle([self._page() for _ in range(1000)])
        else:
            handler = click
            requests = self._clicks()
        for request in itertools.islice(requests, 3 * _USERS_PER_STEP):
            handler(*request)
        return lambda: handler(*next(requests))

    def _post(self) -> int:
        return self._random.choices(POSTS, cum_weights=_POPULARITY)[0]

    def _page(self) -> tuple[list[int], int]:
        posts = set()
        while len(posts) < 20:
            posts.add(self._post())
        return [*posts], self._random.randint(1, 2000)

    def _clicks(self) -> Iterator[tuple[int, int, Any]]:
        """Yield posts, users and kinds. The kind None removes the user's reactions."""
        second_clicks = deque()
        removals = deque()
        while True:
            pair = self._post(), self._random.getrandbits(40)
            first, second = self._random.sample(self.kinds, 2)
            second_clicks.append((*pair, second))
            removals.append((*pair, None))
            yield *pair, first
            if len(second_clicks) > _USERS_PER_STEP:
                yield second_clicks.popleft()
            if len(removals) > 2 * _USERS_PER_STEP:
                yield removals.popleft()


async def fencepost(**arguments: Any) -> AsyncIterator[RunRound]:
    import sqlalchemy as sa

    from fencepost import Client
    from fencepost.likes import SqlLikes

    work = Work(**arguments)
    engine = sa.create_engine(work.database)
    rows = sa.Table("reactions", sa.MetaData(), autoload_with=engine)
    posts = rows.metadata.tables["posts"]
    store = SqlLikes(
        engine,
        item=posts.c.id,
        likes=rows,
        liked_at=None,
        kind="kind",
        kinds=work.kinds,
        multiple=work.multiple,
        count=None,
        counts={kind: posts.c[name] for kind, name in work.columns.items()},
    )
    store.create_tables()

    def click(post: int, user: int, kind: Any) -> None:
        change = cache.unreact if kind is None else cache.react
        change(post, user, kind, durability=work.call)

    def click_and_drain() -> None:
        for _ in range(_DRAIN_EVERY):
            call()
        cache.drain(60)

    run_batches = in_threads(click_and_drain, 1)

    async def run_behind(seconds: float) -> Round:
        batches = await run_batches(seconds)
        return replace(batches, calls=batches.calls * _DRAIN_EVERY, p99=None)

    with Client.from_url(work.url, timeout=30) as client:
        cache = client.reactions(
            work.site, store=store, keep_warm=True, auto_flush=False, throttle_after=600
        )
        if cache.preload(POSTS) != len(POSTS):
            raise RuntimeError("some posts were not loaded")
        call = work.next_call(cache.status_many, click)
        yield run_behind if work.call == "behind" else in_threads(call, 1)


async def plain(has_columns: bool, **arguments: Any) -> AsyncIterator[RunRound]:
    """Send one prepared statement per call."""
    from psycopg import RawCursor, connect

    work = Work(**arguments)
    read, add, remove = _statements(work, has_columns)

    def page(posts: list[int], user: int) -> object:
        array = "{" + str(posts)[1:-1] + "}"  # psycopg is slow to convert a list.
        found = {}
        for kind, post, *counts in cursor.execute(read, [array, str(user)]).fetchall():
            _, mine = found.setdefault(post, (dict(zip(work.kinds, counts, strict=True)), set()))
            if kind is not None:
                mine.add(kind)
        return found

    def click(post: int, user: int, kind: Any) -> object:
        if kind is None:
            return cursor.execute(remove, [str(post), str(user)]).fetchone()
        return cursor.execute(add, [str(post), str(user), str(kind)]).fetchone()

    dsn = work.database.replace("+psycopg", "")
    with connect(dsn, autocommit=True, prepare_threshold=0) as connection:
        # Planning each call would cost more than running it. The benchmark checks these plans.
        connection.execute("SET plan_cache_mode = force_generic_plan")
        cursor = RawCursor(connection)
        yield in_threads(work.next_call(page, click), 1)


async def sqlalchemy_orm(**arguments: Any) -> AsyncIterator[RunRound]:
    """Read a page in one query. A click reads the user's rows, and changes them and the counts."""
    import sqlalchemy as sa
    from sqlalchemy.orm import DeclarativeBase, sessionmaker

    work = Work(**arguments)
    engine = sa.create_engine(work.database)
    sessions = sessionmaker(engine)

    class Base(DeclarativeBase):
        pass

    class Post(Base):
        __table__ = sa.Table("posts", Base.metadata, autoload_with=engine)

    class Reaction(Base):
        __table__ = sa.Table("reactions", Base.metadata, autoload_with=engine)

    counts = {kind: getattr(Post, name) for kind, name in work.columns.items()}

    def page(posts: list[int], user: int) -> object:
        own = (Reaction.post_id == Post.id) & (Reaction.user_id == user)
        query = sa.select(Post.id, Reaction.kind, *counts.values()).outerjoin(Reaction, own)
        with sessions.begin() as session:  # A rollback would drop the prepared statements.
            return session.execute(query.where(Post.id.in_(posts))).all()

    def click(post: int, user: int, kind: Any) -> object:
        own = sa.select(Reaction).filter_by(post_id=post, user_id=user).with_for_update()
        steps = Counter()
        with sessions.begin() as session:
            rows = session.scalars(own).all()
            if kind is None:
                for row in rows:
                    steps[row.kind] -= 1
                    session.delete(row)
            elif rows and not work.multiple:
                steps[rows[0].kind] -= 1
                steps[kind] += 1
                rows[0].kind = kind
            else:
                steps[kind] += 1
                session.add(Reaction(post_id=post, user_id=user, kind=kind))
            sums = {counts[kind]: counts[kind] + step for kind, step in steps.items()}
            update = sa.update(Post).filter_by(id=post).values(sums).returning(*counts.values())
            return session.execute(update.execution_options(synchronize_session=False)).one()

    yield in_threads(work.next_call(page, click), 1)


def tallies(work: Work) -> str:
    """Return the SQL that counts the rows of each kind, under the name of its column."""
    return ", ".join(
        f"count(*) FILTER (WHERE kind = {kind!r}) {name}" for kind, name in work.columns.items()
    )


def _statements(work: Work, has_columns: bool) -> tuple[str, str, str]:
    """Return the SQL of a page, of a reaction and of a removal."""
    names = ", ".join(work.columns.values())
    # A changed row adds `own` to the count of its kind, and `other` to the remaining counts.
    steps = ", ".join(
        f"coalesce(sum(CASE kind WHEN {kind!r} THEN own ELSE other END), 0) step_{name}"
        for kind, name in work.columns.items()
    )
    changed = f"(SELECT {steps} FROM changed) steps"
    sums = ", ".join(f"{name} + step_{name}" for name in work.columns.values())
    if has_columns:
        counts = f"SELECT id, {names} FROM posts WHERE id = ANY($1::int[])"
        answer = (
            f"UPDATE posts SET ({names}) = ({sums}) FROM {changed} WHERE id = $1 RETURNING {names}"
        )
    else:
        of_rows = f"{tallies(work)} FROM reactions WHERE post_id"
        counts = f"SELECT post_id id, {of_rows} = ANY($1::int[]) GROUP BY 1"
        answer = f"SELECT {sums} FROM {changed}, (SELECT {of_rows} = $1) counts"
    switch = "(post_id, user_id) DO UPDATE SET kind = $3 WHERE reactions.kind <> $3"
    return (
        f"""SELECT kind, counts.* FROM ({counts}) counts
            LEFT JOIN reactions ON post_id = id AND user_id = $2""",
        f"""WITH changed AS (
            INSERT INTO reactions VALUES ($1, $2, $3)
            ON CONFLICT {"DO NOTHING" if work.multiple else switch}
            RETURNING kind, 1 own, -(xmax <> 0)::int other
        ) {answer}""",
        f"""WITH changed AS (
            DELETE FROM reactions WHERE post_id = $1 AND user_id = $2 RETURNING kind, -1 own, 0 other
        ) {answer}""",
    )
