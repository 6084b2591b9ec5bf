"""The `lab` fixture: three nodes that boot, log in, fail and come back.

Each module gets new nodes. The end of the run takes the lab down, unless it was up before (`tests/lab/lab up`).
A run holds the lab alone, and after each test every node is put back to running.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.programs import need

from . import image
from .lab import Lab, narrate

HERE = Path(__file__).parent
NODES = 3
PATIENCE = 4
"""How many times longer than its mark says a test may take: the labs share the processors with each other."""


@pytest.hookimpl(tryfirst=True)  # before `-m` selects
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Mark the tests of this folder `lab` and time only the bodies of tests.

    Building the image, booting nodes and waiting for another run's turn belong to fixtures, whose every
    step has a bound of its own.
    """
    for item in items:
        if HERE in item.path.parents:
            item.add_marker("lab")
            marker = item.get_closest_marker("timeout")
            seconds = marker.args[0] if marker and marker.args else 60
            item.add_marker(pytest.mark.timeout(PATIENCE * seconds, func_only=True), append=False)


@pytest.fixture(scope="session")
def _lab() -> Iterator[Lab]:
    for program in ("ssh", "ssh-keygen", "dockerd"):
        need(program)
    lab = Lab(say=narrate)
    with lab.lock(timeout=900):
        ours = not lab.nodes
        try:
            with lab.daemon.keep():
                yield lab
        finally:
            if ours:
                lab.down()


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """A module with `DEBIAN = (12, 13)` is run on nodes of each of these releases; the others on Debian 12."""
    if "lab" in metafunc.fixturenames and (releases := getattr(metafunc.module, "DEBIAN", ())):
        metafunc.parametrize("lab", releases, indirect=True, scope="module")


@pytest.fixture(scope="module")
def lab(_lab: Lab, request: pytest.FixtureRequest) -> Lab:
    """At least three running nodes. Each module gets new ones, so the order of modules does not matter. Its `IMAGES` may replace `image.DEBIAN`."""
    release = getattr(request, "param", 12)
    _lab.recipe = getattr(request.module, "IMAGES", image.DEBIAN)[release]
    _lab.remake(at_least=NODES)
    return _lab


@pytest.fixture(autouse=True)
def _nodes_put_back(request: pytest.FixtureRequest) -> Iterator[None]:
    yield
    if "lab" in request.fixturenames:
        request.getfixturevalue("lab").heal()
