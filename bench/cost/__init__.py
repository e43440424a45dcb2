"""`make cost`: counts the machine instructions that the leader and a follower of three real nodes need for a message.

The counts hardly depend on the speed or the load of the machine. The nodes run under callgrind, with a clock that only
the benchmark advances. The cost of an idle cluster is subtracted. The counts exclude the kernel, cache misses and
waiting, and differ between builds of Python.

Start with `__main__.py`. `loads.py` defines the loads, and `http_messages.py` their requests. `cluster.py` drives the
nodes, which run `nodes.py` with `clock.c` preloaded. `baseline.py` compares the counts with `baseline.json`.

It also counts the bytecodes of the Python client and worker, which exclude native code. `client_loads.py` defines these
loads, and `clients.py` runs each in a `client_process.py`.
"""
