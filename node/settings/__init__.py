"""A node's settings. `config.py` defines each one, and `config_sources.py` loads them."""
