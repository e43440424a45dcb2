"""Proposes the commands of concurrent requests as one shared command.

Start with `coalescer.py`. `shared_commands.py` joins the commands and splits the reply, and `job_rounds.py` serves the
requests that ack one message and lease the next.
"""
