"""Schedules: recurring messages, which are sent on a cron expression or at a fixed interval.

Start with `schedules`, which has the commands and tables; `pauses` adds pause and resume. The state machine never
evaluates cron or time zones: the leader does that with `cron` and `tick_proposer`, and writes the result into the log.
"""
