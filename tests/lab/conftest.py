"""The `lab` fixture: three nodes that boot, log in, fail and come back.

A lab that is up (`tests/lab/lab up`) is used and stays; else the first test that asks for it
brings it up and the end of the run takes it down. A run holds the lab alone, and after each test every
node is put back to running.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import count
from pathlib import Path

import pytest

from . import image
from .lab import Lab, narrate

HERE = Path(__file__).parent
NODES = 3
LONGEST = (
    *("rack", "guard", "roles", "owners", "network_access", "logins", "node_setup", "sshd_socket", "mesh", "provision"),
    *("examples", "playbooks", "sandboxes", "updates", "ids", "sshd"),
)
"""The longest test modules, longest first. They start first, so that all workers end at about the same time."""
PATIENCE = 4
"""How many times longer than its mark says a test may take: the labs share the processors with each other."""
_earlier = count()


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Mark the tests of this folder `lab`, start the longest modules first, and time only the bodies of tests.

    Building the image, booting nodes and waiting for another run's turn belong to fixtures, whose every
    step has a bound of its own.
    """
    order = {HERE / f"test_{name}.py": at for at, name in enumerate(LONGEST)}
    items.sort(key=lambda item: order.get(item.path, len(order)))
    for item in items:
        if HERE in item.path.parents:
            item.add_marker("lab")
            marker = item.get_closest_marker("timeout")
            seconds = marker.args[0] if marker and marker.args else 60
            item.add_marker(pytest.mark.timeout(PATIENCE * seconds, func_only=True), append=False)


@pytest.fixture(scope="session")
def _lab() -> Iterator[Lab]:
    lab = Lab(say=narrate)
    with lab.lock(timeout=900):
        ours = not lab.nodes
        try:
            if not lab.is_up(NODES):
                lab.up(NODES)
            lab.heal()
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
    recipe = getattr(request.module, "IMAGES", image.DEBIAN)[release]
    if next(_earlier) or recipe != _lab.recipe:
        _lab.recipe = recipe
        _lab.remake()
    return _lab


@pytest.fixture(autouse=True)
def _nodes_put_back(request: pytest.FixtureRequest) -> Iterator[None]:
    yield
    if "lab" in request.fixturenames:
        request.getfixturevalue("lab").heal()
