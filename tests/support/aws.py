"""Keeps AWS's tools away from real accounts, even where the tests get no network namespace."""

import os


def forget_accounts():
    """Hide the developer's settings and a cloud's metadata service from this process and its children."""
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        del os.environ[name]
    os.environ.update(
        AWS_EC2_METADATA_DISABLED="true", AWS_CONFIG_FILE=os.devnull, AWS_SHARED_CREDENTIALS_FILE=os.devnull
    )
