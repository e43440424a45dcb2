# A released path of this module, for type checkers. At run time, `raftq.moved_modules` provides it.

from raftq.client.operations.stream import Stream as Stream
from raftq.client.operations.stream import Subscription as Subscription
