"""`raftq check`: tests the handlers of a new release against the messages in a cluster, and only reads.

Start with `command`. `scan` decides what is checked, `sources` reads the messages, `sample` chooses the archived ones,
`inspection` judges one message, and `report` counts the results.
"""
