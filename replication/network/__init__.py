"""The connections between nodes: dialing, authentication, framing, and the schemas of all peer messages.

Start with `peers`, the interface for the rest of replication. `links` has the single connections, `secure_channel` and
`security` have TLS and authentication, and `wire` has the message format.
"""
