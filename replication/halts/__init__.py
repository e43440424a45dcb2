"""Contains an exception of the state machine: rollback, second run, promise, `Void` and `Retry`.

`../DESIGN.md` has the protocol and the reason why it is safe.
"""
