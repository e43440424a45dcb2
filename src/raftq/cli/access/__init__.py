"""The commands for tokens, certificates and the cluster secret. Start with `tokens.py`."""
