"""Classify two spirals with one process per node, and continue from checkpoint.pt after a failure. Needs only torch."""

import hashlib
import math
import os
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

STEPS = int(sys.argv[1]) if len(sys.argv) > 1 else 1000
BATCH = 128
"""Points per step, across all processes."""
CHECKPOINT = Path("checkpoint.pt")


def spirals(count: int, seed: int) -> tuple[torch.Tensor, torch.Tensor]:
    """Return points on two spirals and their labels."""
    noise = torch.Generator().manual_seed(seed)
    label = torch.randint(0, 2, (count,), generator=noise)
    angle = 3 * math.pi * torch.rand(count, generator=noise).sqrt()
    radius = angle / (3 * math.pi) + 0.02 * torch.randn(count, generator=noise)
    turned = angle + math.pi * label
    return torch.stack((radius * turned.cos(), radius * turned.sin()), dim=1), label


def main() -> None:
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    world = dist.get_world_size()
    torch.manual_seed(1)
    model = nn.Sequential(nn.Linear(2, 48), nn.Tanh(), nn.Linear(48, 48), nn.Tanh(), nn.Linear(48, 2))
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
    first = 0
    if CHECKPOINT.exists():
        saved = torch.load(CHECKPOINT)
        model.load_state_dict(saved["model"])
        optimizer.load_state_dict(saved["optimizer"])
        first = saved["step"]
    print(f"starting at step {first} on {os.environ.get('GRIDTUI_NODE')}")
    shared = DistributedDataParallel(model)
    for step in range(first, STEPS):
        points, label = spirals(BATCH // world, step * world + rank)  # the same points in a repeated step
        loss = nn.functional.cross_entropy(shared(points), label)
        optimizer.zero_grad()
        loss.backward()  # gradients are summed over the network here
        optimizer.step()
        if rank == 0 and step % 200 == 199:
            print(f"step {step + 1}: loss {loss.item():.3f}")
            torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict(), "step": step + 1}, CHECKPOINT)
    points, label = spirals(4000, -1)
    with torch.no_grad():
        accuracy = (model(points).argmax(dim=1) == label).float().mean().item()
    weights = hashlib.sha256(repr([tensor.tolist() for tensor in model.parameters()]).encode()).hexdigest()
    print(f"{accuracy:.1%} correct, weights {weights[:16]}")
    if rank == 0:
        torch.save(model.state_dict(), "model.pt")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
