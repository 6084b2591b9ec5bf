"""However many nodes hang, a check reaches the healthy ones and names the failed layer of the others."""

from __future__ import annotations

import asyncio
import json
import os
import sys
from pathlib import Path
from typing import Any

import pytest

from .namespace import Namespace
from .world import LAYERS, World, world

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(500),
    pytest.mark.skipif(os.geteuid() != 0, reason="a network namespace of its own needs root"),
]


async def check(there: World, *sources: Path) -> dict[str, Any]:
    """Return the report by node. The time limit is generous because tests run in parallel."""
    args = [word for source in sources for word in ("-i", str(source))]
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "gridtui", *args, "check", "--json", "--max-runtime", "200"),
        env={**os.environ, "XDG_STATE_HOME": str(there.healthy.parent / "state")},
        stdout=asyncio.subprocess.PIPE,
    )
    entry, _ = await process.communicate()
    return {node["name"]: node for node in json.loads(entry)["nodes"]}


@pytest.mark.parametrize(
    ("healthy", "hanging", "layers"), [(200, 200, ["icmp"]), (667, 333, LAYERS)], ids=["200 are off", "333 hang"]
)
def test_the_healthy_are_seen_beside_those_that_hang(
    healthy: int, hanging: int, layers: list[str], tmp_path: Path
) -> None:
    async def work(network: Namespace) -> None:
        with network.router():
            async with world(tmp_path, healthy, hanging, layers) as there:
                for sources in ([there.hanging, there.healthy], [there.healthy, there.hanging]):
                    nodes = await check(there, *sources)
                    assert len(nodes) == healthy + hanging
                    wrong = {
                        name: node["error"] for name, node in nodes.items() if node["layer"] != there.layers.get(name)
                    }
                    assert wrong == {}
                    assert sum(bool(node["up"]) for node in nodes.values()) == healthy

    Namespace().run(work)
