"""Finds a replica whose data is damaged or differs from the others.

Start with `verifier`, which turns each digest into a result. `results` has the rules for that, `timing` decides when
the leader starts a digest by itself, and `reply_hashes` notices a difference between two digests.
"""
