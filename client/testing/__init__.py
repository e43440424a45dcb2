"""The implementation of `raftq.testing`: a real node (`server.py`), and the `Recorder`, which needs no node.

Start with `recorder.py`. The modules `simulated_*.py` run the recorded messages for `Recorder.work`.
"""

from __future__ import annotations

from raftq.client.testing.server import Server

__all__ = ["Server"]  # its import path in 0.6.0
