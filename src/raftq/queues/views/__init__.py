"""Read-only access to the applied state, for the API and the leader. Unlike the core, these modules import features.

Start with `view`, which combines the queries of the core and of all features. `next_lease_estimate` predicts what the
next leases will return, and `diagnostics` collects the facts that explain why messages are waiting. These modules only
query the tables. The statistics that are kept in memory are in `trackers/`.
"""
