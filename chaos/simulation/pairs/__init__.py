"""The weather "pairs": two faults at a time, among defects, damage, kills and changes of members.

It checks that no automatic action makes matters worse. Start with `faults`. `checks` has the rules, `bystander` is a
worker whose job no halt may fail, and `operator` is a person who knows only what `raftq why` says.
"""
