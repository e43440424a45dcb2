"""The names of raftq's own HTTP headers, except the response headers that only the `/q/...` routes use."""

from __future__ import annotations

#: Request header that selects the namespace.
NAMESPACE = "Raftq-Namespace"
#: Request header. The value `proxy` makes a follower serve the request instead of redirecting it to the leader.
FORWARD = "Raftq-Forward"
#: Set by a node of an older version when it forwards a request over HTTP: the id of that node.
FORWARDED = "Raftq-Forwarded"
#: Set on a request that an older node forwards: the original client, to which admission control charges the request.
FOR = "Raftq-For"
#: Set on a lease that an older node forwards: the seconds that the lease has already waited for messages on that node.
WAITED = "Raftq-Waited"
#: Request header of a lease or a stream handshake: the name of the worker, which the dashboard shows.
WORKER = "Raftq-Worker"
#: Response header of a follower that needed the leader: the leader's URL, so that the client can go there next time.
LEADER = "Raftq-Leader"
