"""Contains an exception of the state machine: rollback, second attempt, promise, `Void` and `Retry`.

`../DESIGN.md` has the protocol and the reason why it is safe.
"""
