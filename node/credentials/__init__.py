"""A node's certificates, the cluster's secret and the first token. Start with `security.py`, which loads them all."""
