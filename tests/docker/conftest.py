"""`make test SUITE=docker` runs these tests. They need a Docker engine and some minutes.

Without an engine they are skipped; with DOCKER_TESTS=required they fail."""

from __future__ import annotations

import os
from collections.abc import Iterator

import pytest

from tests.docker import base, composed, engine, images
from tests.docker.composed import Composed


@pytest.fixture(scope="session")
def built(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Composed]:
    """A copy of the repository whose image is built."""
    wanted = os.environ.get("DOCKER_TESTS")
    if not wanted:
        pytest.skip("run make test SUITE=docker")
    folder = tmp_path_factory.mktemp("docker")
    try:
        with engine.running(folder):
            images.copy_sources(folder / "raftq")
            found = Composed(folder / "raftq", base.prepare(folder / "raftq"))
            found.do("build")
            yield found
    except engine.Missing as why:
        (pytest.fail if wanted == "required" else pytest.skip)(str(why))


@pytest.fixture(scope="module")
def cluster(built: Composed) -> Iterator[Composed]:
    with composed.up(built):
        yield built
