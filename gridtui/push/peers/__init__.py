"""Broadcast: nodes forward data to each other, so that the controller's uplink carries it only once.

The controller is the machine that runs gridtui. See also docs/reference/exec.md.

1. `payload` packs the sources into a tar archive and splits it into parts.
2. `member` starts `onnode.sh` on each node. A dry run finds the nodes that need little or nothing.
3. `latency` measures the delay between neighbours, `swarm` arranges them in chains, and `links` connects them. Each
   node has one feeder, which sends it the parts.
4. Nodes verify, forward and unpack each part. A part is deleted once all nodes have it.
5. Nodes verify every file and move it to the destination, with the command from `install`.

With n nodes and p parts, a chain takes (p + n - 1) / p times as long as one transfer.
"""

from __future__ import annotations

from .broadcast import broadcast

__all__ = ["broadcast"]
