"""Runs `program.py` in two workers of uvicorn. With the default handler of SIGTERM, they would run no exit handlers."""

import signal
import sys

import uvicorn

signal.signal(signal.SIGTERM, lambda *_: sys.exit())

if __name__ == "__main__":
    uvicorn.run("program:asgi", uds="socket", lifespan="off", workers=2, timeout_worker_healthcheck=120)
