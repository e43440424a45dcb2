"""Follows a chain from one of its steps.

Start with `steps`, which finds the steps and decides how the chain stands. `chain_status` responds with that state, and
`step_list` lists the steps in a message's history.
"""
