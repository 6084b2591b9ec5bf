"""The lab by hand: `tests/lab/lab up`, `down`, `status`, `image`. See docs/DEVELOPMENT.md.

Standard output is data, standard error is narration; 1 when it did not work (or the lab is down), 2 for usage.
"""

from __future__ import annotations

import argparse
import sys

from . import docker_node, kernel
from .docker import LabError
from .lab import Lab, narrate


def main() -> int:
    """Do what the command line says and give back the exit status."""
    parser = argparse.ArgumentParser(prog="tests/lab/lab", description="Real systemd nodes in Docker.")
    commands = parser.add_subparsers(dest="command", required=True)
    up = commands.add_parser("up", help="start the nodes and print the inventory's path")
    up.add_argument("--nodes", type=int, metavar="N", help="how many (3, or 1 with --kernel or --docker)")
    kind = up.add_mutually_exclusive_group()
    kind.add_argument("--kernel", type=int, choices=kernel.IMAGES, help="give them their own kernel, of this Debian")
    kind.add_argument("--docker", type=int, choices=docker_node.IMAGES, help="give them the Docker of this Debian")
    commands.add_parser("down", help="remove nodes, network and keys; the image stays")
    commands.add_parser("status", help="each node, its address and its state")
    commands.add_parser("image", help="make the image if need be and print its name")
    options = parser.parse_args()
    lab = _choose_lab(options)
    try:
        if options.command == "status":
            return _status(lab)
        with lab.lock():
            if options.command == "up":
                usual_count = 1 if options.kernel or options.docker else 3
                lab.up(usual_count if options.nodes is None else options.nodes)
                sys.stdout.write(f"{lab.inventory}\n")
            elif options.command == "down":
                lab.down()
            else:
                _image(lab)
    except LabError as error:
        narrate(str(error))
        return 1
    return 0


def _choose_lab(options: argparse.Namespace) -> Lab:
    if release := getattr(options, "kernel", None):
        return kernel.KernelLab(recipe=kernel.IMAGES[release], say=narrate)
    if release := getattr(options, "docker", None):
        return docker_node.DockerLab(recipe=docker_node.IMAGES[release], say=narrate)
    return Lab(say=narrate)


def _status(lab: Lab) -> int:
    states = lab.states()
    for node in lab.nodes:
        sys.stdout.write(f"{node.name}\t{node.address}\t{states.get(node.name, 'gone')}\n")
    if lab.is_up():
        sys.stdout.write(f"inventory\t{lab.inventory}\n")
    return 0 if states and set(states.values()) == {"running"} else 1


def _image(lab: Lab) -> None:
    daemon = lab.daemon
    with daemon.lock():
        ours = daemon.ensure()
        try:
            lab.build(lab.recipe)
        finally:
            if ours:
                daemon.end()
    sys.stdout.write(f"{lab.recipe.tag}\n")


if __name__ == "__main__":
    sys.exit(main())
