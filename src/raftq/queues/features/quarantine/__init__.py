"""The quarantine, which confines a defect of the state machine to the queue, topic, batch or schedule at fault.

Start with `quarantines.py`. `owners.py` says what a command or a timer belongs to, `refusals.py` keeps commands away
from a quarantined owner, `parked_timers.py` does the same for timers, and `blame.py` finds the owner of an exception.
"""
