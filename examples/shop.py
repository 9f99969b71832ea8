"""A Starlette shop that caches products from SQLite. Run it with ``uvicorn examples.shop:app``.

It shows read-through, write-through for a price, write-around for a name, and tag invalidation for
a sale. The cache calls are the same in FastAPI.
"""

import json
import os
import sqlite3
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from dataclasses import asdict, dataclass
from pathlib import Path

from starlette.applications import Starlette
from starlette.concurrency import run_in_threadpool
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from starlette.routing import Route

from fencepost import AsyncClient

HOME = Path(os.environ.get("SHOP_DATA", ".data/shop"))


@dataclass(frozen=True)
class Product:
    id: int
    name: str
    price: int
    shelf: str


# The data source. The async cache runs these blocking functions in threads.


def _connect() -> sqlite3.Connection:
    HOME.mkdir(parents=True, exist_ok=True)
    return sqlite3.connect(HOME / "shop.sqlite3")


def prepare() -> None:
    with closing(_connect()) as sql, sql:
        sql.execute(
            "CREATE TABLE IF NOT EXISTS products (id INTEGER PRIMARY KEY, name TEXT, price INT, shelf TEXT)"
        )
        sql.executemany(
            "INSERT OR IGNORE INTO products (id, name, price, shelf) VALUES (?, ?, ?, ?)",
            [(1, "Lamp", 4900, "light"), (2, "Bulb", 300, "light"), (3, "Chair", 8900, "wood")],
        )


def read(product_id: int) -> Product | None:
    """Return a product or None. The cache remembers None for ``negative_ttl``."""
    with closing(_connect()) as sql:
        row = sql.execute(
            "SELECT id, name, price, shelf FROM products WHERE id = ?", (product_id,)
        ).fetchone()
    return Product(*row) if row else None


def read_many(keys: list[str]) -> dict[str, Product]:
    with closing(_connect()) as sql:
        found = sql.execute(
            "SELECT id, name, price, shelf FROM products WHERE id IN (SELECT value FROM json_each(?))",
            (json.dumps([int(key) for key in keys]),),
        )
        return {str(row[0]): Product(*row) for row in found}


def write(statement: str, *values: object) -> None:
    with closing(_connect()) as sql, sql:
        sql.execute(statement, values)


# The client connects on first use, so it can be created at import time.

client = AsyncClient.embedded(HOME / "server")  # or .from_url("redis://…"), or .from_env()
products = client.cache(
    "products",
    type=Product,
    ttl=60,
    stale=300,  # Serve an expired product while it is refreshed or the database is down.
    negative_ttl=5,
    max_loads=8,  # The maximum number of concurrent queries.
)
# Every entry has this tag, so that a sale can invalidate them all.
PRICES = ("prices",)


async def product(product_id: int) -> Product | None:
    """Return a product. Concurrent misses in all processes share one query."""
    return await products.get(product_id, lambda: read(product_id), tags=PRICES)


async def show(request: Request) -> Response:
    found = await product(request.path_params["id"])
    return JSONResponse(asdict(found)) if found else Response(status_code=404)


async def show_many(request: Request) -> Response:
    """Read cached products in one pipeline, and load the others with one query."""
    keys = request.query_params.getlist("id")
    found = await products.get_many(keys, read_many, tags=PRICES)
    return JSONResponse([asdict(item) for item in found.values()])


async def reprice(request: Request) -> Response:
    """Use write-through, because the whole new value is known."""
    found = await product(request.path_params["id"])
    if found is None:
        return Response(status_code=404)
    new = Product(found.id, found.name, int(request.query_params["price"]), found.shelf)

    def save(value: Product) -> None:
        write("UPDATE products SET price = ? WHERE id = ?", value.price, value.id)

    written = await products.write_through(new.id, new, save, tags=PRICES)
    return JSONResponse(asdict(new) | {"cached": written.published})


async def rename(request: Request) -> Response:
    """Use write-around, because only one field is known. The next read loads the product."""
    product_id, name = request.path_params["id"], request.query_params["name"]

    def save() -> None:
        write("UPDATE products SET name = ? WHERE id = ?", name, product_id)

    await products.write_around(product_id, save)
    return Response(status_code=204)


async def sale(request: Request) -> Response:
    """Invalidate all products by tag, including those that are being loaded."""
    percent = int(request.query_params["percent"])
    await run_in_threadpool(write, "UPDATE products SET price = price * (100 - ?) / 100", percent)
    await products.invalidate_tags(*PRICES)
    return Response(status_code=204)


async def why(request: Request) -> Response:
    """Show a product's cache entry and its recent refreshes."""
    return Response(str(await products.explain(request.path_params["id"])))


@asynccontextmanager
async def lifespan(app: Starlette) -> AsyncIterator[None]:
    await run_in_threadpool(prepare)
    async with client.lifespan(app):
        yield


app = Starlette(
    routes=[
        Route("/products", show_many),
        Route("/products/{id:int}", show),
        Route("/products/{id:int}/price", reprice, methods=["POST"]),
        Route("/products/{id:int}/name", rename, methods=["POST"]),
        Route("/products/{id:int}/why", why),
        Route("/sale", sale, methods=["POST"]),
    ],
    lifespan=lifespan,
)
