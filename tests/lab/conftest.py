"""The `lab` fixture: three nodes that boot, log in, fail and come back.

Each module gets new nodes. The end of the run takes the lab down, unless it was up before (`tests/lab/lab up`).
A run holds the lab alone, and after each test every node is put back to running.
"""

from __future__ import annotations

import platform
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.programs import need

from . import docker_node, image, kernel
from .lab import LOGIN, Lab, narrate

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
    for name in {"lab", "kernel_lab", "docker_lab"}.intersection(metafunc.fixturenames):
        if releases := getattr(metafunc.module, "DEBIAN", ()):
            metafunc.parametrize(name, releases, indirect=True, scope="module")


@pytest.fixture(scope="module")
def lab(_lab: Lab, request: pytest.FixtureRequest) -> Lab:
    """At least three running nodes. Each module gets new ones, so the order of modules does not matter.

    Its `IMAGES` may replace `image.DEBIAN`. The inventory logs in as an ordinary user, unless the module says
    `LOGIN = "root"`.
    """
    _lab.login = getattr(request.module, "LOGIN", LOGIN)
    release = getattr(request, "param", 12)
    _lab.recipe = getattr(request.module, "IMAGES", image.DEBIAN)[release]
    _lab.remake(at_least=NODES)
    return _lab


@pytest.fixture(scope="module")
def kernel_lab(_lab: Lab, request: pytest.FixtureRequest) -> Iterator[Lab]:
    """One node with its own kernel, `node1`."""
    if platform.machine() != "x86_64":
        pytest.skip("User-mode Linux needs x86")
    lab = kernel.KernelLab(
        recipe=getattr(request.module, "IMAGES", kernel.IMAGES)[getattr(request, "param", 12)], say=narrate
    )
    lab.start_daemon()
    lab.remove_nodes()
    try:
        lab.up(1)
        yield lab
    finally:
        lab.remove_nodes()


@pytest.fixture(scope="module")
def docker_lab(_lab: Lab, request: pytest.FixtureRequest) -> Iterator[Lab]:
    """One node with its own Docker daemon, `node1`. It runs Debian 13, unless the module sets `DEBIAN`."""
    recipes = getattr(request.module, "IMAGES", docker_node.IMAGES)
    login = getattr(request.module, "LOGIN", LOGIN)
    lab = docker_node.DockerLab(recipe=recipes[getattr(request, "param", 13)], say=narrate, login=login)
    lab.start_daemon()
    lab.remove_nodes()
    try:
        lab.up(1)
        yield lab
    finally:
        lab.remove_nodes()


@pytest.fixture(autouse=True)
def _nodes_put_back(request: pytest.FixtureRequest) -> Iterator[None]:
    yield
    if "lab" in request.fixturenames:
        request.getfixturevalue("lab").heal()
