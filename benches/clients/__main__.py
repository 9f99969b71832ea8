"""Run one client: ``python -m benches.clients MODULE:FUNCTION JSON_ARGUMENTS``.

Each line of input is the length of a round in seconds. Each line of output is a ``Round`` as JSON.
"""

import asyncio
import json
import pkgutil
import sys
from contextlib import asynccontextmanager


async def main(name: str, arguments: str) -> None:
    client = asynccontextmanager(pkgutil.resolve_name(f"benches.clients.{name}"))
    async with client(**json.loads(arguments)) as run_round:
        while line := await asyncio.to_thread(sys.stdin.readline):
            print(json.dumps(vars(await run_round(float(line)))), flush=True)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
