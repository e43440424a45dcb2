"""Python loads this file at startup when its folder is in PYTHONPATH. The process then syncs too little: nothing with
SYNCS=nothing, and only the tables in LMDB with SYNCS=tables."""

import functools
import os

import lmdb

os.fdatasync = lambda _file: None
if os.environ["SYNCS"] == "nothing":
    os.fsync = lambda _file: None
    lmdb.open = functools.partial(lmdb.open, sync=False, metasync=False)
