"""The features of the queues, such as results, redrives, partitions, groups, batches, topics and schedules.

Each module or folder contains all of one feature: its commands, replies, tables, hooks and queries. The core imports
none of them, and `machine.FEATURES` lists the features that have hooks. Start with `replace_keys`, a short example.
"""
