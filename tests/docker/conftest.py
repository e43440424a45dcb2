"""`make test SUITE=docker` runs these tests. They need a Docker engine and some minutes."""

from collections.abc import Iterator

import pytest

from tests.docker import base, composed, engine, images
from tests.docker.composed import Composed
from tests.support.missing import skip_or_fail


@pytest.fixture(scope="session")
def built(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Composed]:
    """A copy of the repository whose image is built."""
    folder = tmp_path_factory.mktemp("docker")
    try:
        with engine.running(folder):
            images.copy_sources(folder / "raftq")
            found = Composed(folder / "raftq", base.prepare(folder / "raftq"))
            found.do("build")
            yield found
    except engine.Missing as why:
        skip_or_fail(str(why))


@pytest.fixture(scope="module")
def cluster(built: Composed) -> Iterator[Composed]:
    with composed.up(built):
        yield built
