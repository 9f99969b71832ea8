"""Run one client: ``python -m benches.clients MODULE:FUNCTION JSON_ARGUMENTS``.

Each line of input is the length of a round in seconds. Each line of output is a ``Round`` as JSON.

With ``BENCH_BASELINE``, a client fails if it has imported fencepost. Importing some of its modules adds
listeners to every SQL statement of the process, and a like cache follows all writes to its tables.
"""

import asyncio
import json
import os
import pkgutil
import sys
from contextlib import asynccontextmanager


async def main(name: str, arguments: str) -> None:
    client = asynccontextmanager(pkgutil.resolve_name(f"benches.clients.{name}"))
    async with client(**json.loads(arguments)) as run_round:
        while line := await asyncio.to_thread(sys.stdin.readline):
            result = await run_round(float(line))
            if "BENCH_BASELINE" in os.environ and "fencepost" in sys.modules:
                raise RuntimeError(f"the baseline {name} has imported fencepost, which can slow it")
            print(json.dumps(vars(result)), flush=True)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
