"""The common design of a like service, which ``benches.http_load`` compares campus with.

One script updates a set of likers, a count and a list of events. Nothing consumes the events, so
this service never writes to SQL. It has no validation, security headers or metrics.
"""

import html
import json
import os

from redis.asyncio import Redis
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import HTMLResponse, JSONResponse
from starlette.routing import Route

redis = Redis(unix_socket_path=os.environ["BASELINE_SOCKET"])
add_like = redis.register_script("""
if redis.call('SADD', KEYS[1], ARGV[1]) == 0 then
  return {0, tonumber(redis.call('GET', KEYS[2]))}
end
redis.call('RPUSH', KEYS[3], ARGV[2] .. ':' .. ARGV[1])
return {1, redis.call('INCR', KEYS[2])}
""")


async def create(request: Request) -> JSONResponse:
    activity = {**await request.json(), "id": await redis.incr("ids")}
    await redis.set(f"activity:{activity['id']}", json.dumps(activity))
    return JSONResponse(activity, 201)


async def like(request: Request) -> JSONResponse:
    item, user = request.path_params["id"], request.path_params["user"]
    changed, count = await add_like([f"likers:{item}", f"count:{item}", "events"], [user, item])
    return JSONResponse({"liked": True, "like_count": count, "changed": bool(changed)})


async def details(request: Request) -> JSONResponse:
    item = request.path_params["id"]
    pipeline = redis.pipeline(transaction=False)
    pipeline.get(f"activity:{item}")
    pipeline.get(f"count:{item}")
    pipeline.sismember(f"likers:{item}", request.query_params["user"])
    activity, count, liked = await pipeline.execute()
    likes = {"like_count": int(count or 0), "liked": bool(liked)}
    return JSONResponse(json.loads(activity) | likes)


async def board(request: Request) -> HTMLResponse:
    pipeline = redis.pipeline(transaction=False)
    for item in range(1, 11):
        pipeline.get(f"activity:{item}")
        pipeline.get(f"count:{item}")
        pipeline.sismember(f"likers:{item}", request.cookies.get("user", "ann"))
    replies = iter(await pipeline.execute())
    cards = [
        f"<li>{html.escape(json.loads(activity)['title'])} {'♥' * liked} {int(count)}</li>"
        for activity, count, liked in zip(replies, replies, replies, strict=True)
    ]
    return HTMLResponse(f"<ul>{''.join(cards)}</ul>")


app = Starlette(
    routes=[
        Route("/", board),
        Route("/api/activities/{id}/likes/{user}", like, methods=["PUT"]),
        Route("/api/activities/{id}", details),
        Route("/api/activities", create, methods=["POST"]),
    ]
)
