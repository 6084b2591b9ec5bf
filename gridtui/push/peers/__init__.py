"""Broadcast: nodes forward data to each other, so that the controller's uplink carries it once. See docs/reference/exec.md.

1. `payload` packs the sources into a tar archive and splits it into parts.
2. `member` starts `onnode.sh` on each node. A dry run finds the nodes that need little or nothing.
3. `links` measures the latency between neighbours, and `swarm` arranges them in chains. Each node has one feeder.
4. Nodes verify, forward and unpack each part. A part is deleted once all nodes have it.
5. Nodes verify every file and move it to the destination.

With n nodes and p parts, a chain takes (p + n - 1) / p times as long as one transfer.
"""

from __future__ import annotations

from .broadcast import broadcast

__all__ = ["broadcast"]
