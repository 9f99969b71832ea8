"""Likes a post in several caches after its database has gone silent, and exits without closing."""

import asyncio
import atexit
import faulthandler
import sys


async def main(site):
    caches = [await site.likes(f"posts{n}", auto_flush=True, keep_warm=True) for n in range(4)]
    await site.fill_pool()
    print("ready", flush=True)
    await asyncio.to_thread(sys.stdin.readline)
    for likes in caches:
        await site.call(likes.like, 1, 7)
    await asyncio.sleep(1)
    print("exiting", flush=True)
    faulthandler.dump_traceback_later(20, exit=True)
    return caches


if __name__ == "__main__":
    atexit.register(print, "exited", flush=True)  # The earliest hook runs last.
    from support.worlds.sql_site import SqlSite

    kept = asyncio.run(main(SqlSite(*sys.argv[1:], timeout=20)))
