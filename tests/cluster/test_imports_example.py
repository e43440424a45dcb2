"""Runs the tests that belong to `examples/imports/`."""

import pytest
from examples.imports.test_app import *  # noqa: F403 - its tests and fixtures

pytestmark = pytest.mark.extended
