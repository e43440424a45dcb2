"""Repairs read the archive, so their tests use its cluster."""

from tests.api.archive.conftest import cluster  # noqa: F401 - a fixture
