"""The baseline for throughput benchmarks: a bare aiohttp server on uvloop that echoes the body of a POST.

`python -m raftq.bench.echo_server PORT` serves until it is killed.
"""

import sys

import uvloop
from aiohttp import web


async def echo(request: web.Request) -> web.Response:
    return web.Response(body=await request.read(), content_type="application/json")


if __name__ == "__main__":
    app = web.Application()
    app.router.add_post("/", echo)
    web.run_app(app, host="127.0.0.1", port=int(sys.argv[1]), access_log=None, loop=uvloop.new_event_loop())
