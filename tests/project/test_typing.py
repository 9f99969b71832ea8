"""A type checker accepts correct user code and reports each planted mistake."""

import re
import subprocess
import sys
from pathlib import Path

PROGRAM = """
from datetime import timedelta
from uuid import uuid4
from fencepost import AsyncClient, Client
from fencepost.cache import Loaded, NearOptions
from fencepost.likes import SqlLikes
from fencepost.likes import SQLLikes  # mistake
from fencepost.local import LocalCache

minute = timedelta(minutes=1)
client = Client.from_env(namespace="a", timeout=minute)
cache = client.cache("a", ttl=minute)
numbers = client.cache("b", type=int)
queue = client.jobs("q")
local: LocalCache[object, object] = LocalCache(10)

@cache.cached(ttl=minute)
def price(product: int) -> float: return 1.0

@cache.cached()
def title(product: int) -> Loaded[str]: return Loaded("a", revision=1)

@AsyncClient.from_env().cache("a").cached()
async def stock(product: int) -> int: return 1

@cache.cached()
def first[T](items: list[T]) -> T: return items[0]

@AsyncClient.from_env().cache("a").cached()
async def last[T](items: list[T]) -> T: return items[-1]

@local.cached()
def square(number: int) -> int: return number

@queue.job(retries=1, time_limit=minute)
def welcome(user: int) -> None: ...

@client.lock("invoice:{number}", ttl=minute)
def pay(number: int) -> bool: return True

class Shop:
    @cache.cached("size:{product}")
    def size(self, product: int) -> int: return 1

async def main() -> None:
    total: float = price(1) + await stock(1) + Shop().size(1) + square(2) + len(title(1))
    total = first([1]) + await last([1])
    kind: type[int] = first([type(1)])
    first([None])
    Shop.size.invalidate(Shop(), 1)
    prices: list[float] = price.many([1, 2])
    units: list[int] = await stock.many(range(2)) + Shop.size.many([1], self=Shop())
    numbers.set(uuid4(), 1, ttl=minute)
    welcome.send(1)
    seconds: float = NearOptions(ttl=minute).ttl
    NearOptions(ttl="1")  # mistake
    Client.from_url("redis://", namespce="a")  # mistake
    Client.from_env(defaults="1.0")  # mistake
    Client.embedded(timeout="2")  # mistake
    client.cache("a", tll=1)  # mistake
    client.cache("a", on_down="ignore")  # mistake
    client.jobs("q", leese=1)  # mistake
    client.semaphore("s", permits=1, tll=1)  # mistake
    client.rwlock("r", tll=1)  # mistake
    client.election("e", tll=1)  # mistake
    queue.job(retrys=1)  # mistake
    queue.cron("@daily", retrys=1)  # mistake
    numbers.get("k", lambda: 1, tll=1)  # mistake
    numbers.set("k", "one")  # mistake
    numbers.set_many({"k": "one"})  # mistake
    price("1")  # mistake
    price.many(1)  # mistake
    price.many([1], "EUR")  # mistake
    price.many([1])[0].upper()  # mistake
    (await stock.many([1]))[0].upper()  # mistake
    price(1).upper()  # mistake
    (await stock(1)).upper()  # mistake
    first([1]).upper()  # mistake
    (await last([1])).upper()  # mistake
    Shop().size("1")  # mistake
    square("2")  # mistake
    welcome.send("1")  # mistake
    pay("1")  # mistake
"""


def test_mypy_reports_exactly_the_planted_mistakes(tmp_path):
    program = tmp_path / "program.py"
    program.write_text(PROGRAM)
    command = [sys.executable, "-m", "mypy", program]
    root = Path(__file__).parents[2]
    output = subprocess.run(command, cwd=root, capture_output=True, text=True).stdout
    reported = set(map(int, re.findall(r"program\.py:(\d+): error", output)))
    lines = enumerate(PROGRAM.splitlines(), 1)
    assert reported == {number for number, line in lines if line.endswith("# mistake")}, output
