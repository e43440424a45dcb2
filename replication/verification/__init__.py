"""Finds a replica whose data is damaged or differs from the others.

`verifier` turns each digest into a result, and `timing` decides when the leader starts a digest by itself. Two modules
stand one folder up, because the engine imports them: `verification_results` has the rules for a result, and
`reply_hashes` notices a difference between two digests.
"""
