from raftq.replication.halts.obstacles import Obstacles
from raftq.replication.replica import Halt

HALT = Halt("n1", 7, "KeyError", "", "jobs", promised=True)
WITHOUT_N3 = Obstacles(HALT, ["n1", "n2"], [], ["n3"], [], [], [], [], 0, 1, "n1", ("n1", "n2", "n3"))
