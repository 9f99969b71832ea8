"""A FastAPI service with cached reads, invalidation on commit, an outbox and metrics.

Run it from the repository's root. It keeps its data in ./shop-data.

    pip install ".[embedded,fastapi,prometheus,sql]" uvicorn
    uvicorn --app-dir examples fastapi_shop:app

    curl -X PUT localhost:8000/products/1 --json '{"name": "Kettle", "cents": 2500}'
    curl localhost:8000/products/1
    curl localhost:8000/products
    curl localhost:8000/metrics
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from fastapi import FastAPI, HTTPException, Response
from prometheus_client import CONTENT_TYPE_LATEST, generate_latest
from pydantic import BaseModel, Field
from sqlalchemy import select
from sqlalchemy.exc import IntegrityError
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from fencepost import AsyncClient
from fencepost.integrations.fastapi import lifespan
from fencepost.integrations.prometheus import instrument
from fencepost.integrations.sqlalchemy import invalidate_on_commit
from fencepost.jobs import outbox

DATA = Path("shop-data").absolute()
DATA.mkdir(exist_ok=True)
engine = create_async_engine(f"sqlite+aiosqlite:///{DATA / 'shop.sqlite3'}")
sessions = async_sessionmaker(engine)

client = AsyncClient.embedded(DATA / "server")  # In production, use from_url().
cache = client.cache("products", ttl=300)
queue = client.jobs("shop")
instrument(client)


class Base(DeclarativeBase):
    pass


class ProductRow(Base):
    __tablename__ = "products"
    id: Mapped[str] = mapped_column(primary_key=True)
    name: Mapped[str] = mapped_column(unique=True)
    cents: Mapped[int]


class Product(BaseModel, from_attributes=True):
    name: str = Field(min_length=1, max_length=100)
    cents: int = Field(ge=0, lt=10**9)


@cache.cached()
async def find_product(product_id: str) -> Product | None:
    async with sessions() as session:
        row = await session.get(ProductRow, product_id)
        return None if row is None else Product.model_validate(row)


@queue.job()
async def announce(name: str, cents: int) -> None:
    print(f"{name!r} now costs {cents} cents")


@asynccontextmanager
async def database() -> AsyncIterator[None]:
    try:
        async with engine.begin() as connection:
            await connection.run_sync(Base.metadata.create_all)
        await outbox.create_tables_async(engine)
        yield
    finally:
        await engine.dispose()


app = FastAPI(lifespan=lifespan(client, database, outbox.AsyncRelay(client, engine), queue))


@app.get("/products")
@cache.cached(tags=["listings"])
async def list_products(search: str = "") -> list[Product]:
    query = select(ProductRow).where(ProductRow.name.contains(search, autoescape=True))
    async with sessions() as session:
        rows = await session.scalars(query.order_by(ProductRow.name).limit(100))
        return [Product.model_validate(row) for row in rows]


@app.get("/products/{product_id}")
async def get_product(product_id: str) -> Product:
    if (product := await find_product(product_id)) is None:
        raise HTTPException(404, "No such product")
    return product


@app.put("/products/{product_id}")
async def put_product(product_id: str, product: Product) -> Product:
    try:
        # The invalidation and the job happen only if this transaction commits.
        async with sessions.begin() as session:
            await session.merge(ProductRow(id=product_id, **product.model_dump()))
            invalidate_on_commit(session, cache, find_product.key(product_id), tags=["listings"])
            await session.run_sync(outbox.add, announce, product.name, product.cents)
    except IntegrityError:
        raise HTTPException(409, "This conflicts with another product") from None
    return product


@app.get("/metrics")
def metrics() -> Response:
    return Response(generate_latest(), media_type=CONTENT_TYPE_LATEST)
