"""Measure how the cost of parsing grows with the input.

It divides the CPU time for ten times the input by that for the usual input. Quadratic code shows 100 instead of 10.
"""

from __future__ import annotations

import contextlib
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from gridtui import inventory
from gridtui.errors import GridtuiError
from gridtui.model import amounts
from gridtui.monitor import posture
from gridtui.playbooks.events import AnsibleEventReader
from gridtui.playbooks.model import TaskResult, TaskStarted, TaskState
from gridtui.provision.root import SuHandshake
from gridtui.tui.runs.playbook_state import PlaybookRunState

from . import measure

LIMIT = 30
SHAPES = {
    ".ini": ("[g{group}]\n", "n{group}x{index} ansible_host=10.0.0.{index} note='a b'\n"),
    ".yaml": ("g{group}:\n  hosts:\n", "    n{group}x{index}:\n      ansible_host: 10.0.0.{index}\n"),
    "warnings.ini": ("", "n{group}x{index} gridtui_from_the_future=1\n"),
    "warnings.yaml": ("", "    n{group}x{index}: {{gridtui_from_the_future: 1}}\n"),
}
"""How a group and a host are written."""
POSTURE = {
    "ports.units": lambda size: b"/proc/1/cgroup:0::" + b"/a.service" * size + b" x",
    "sudo": lambda size: b"a ALL=NOPASSWD:" + b" " * size + b"," * size,
    "sshd.effective": lambda size: b"\n".join([b"ciphers " + b"a" * 1900] * (size // 160)),
    "services": lambda size: b"1\n" + b"a.service " * size,
    "updates.apt": lambda size: b"Inst a (1 " + b"x " * 5 * size,
    "firewall.nft": lambda size: (
        b"inet x|input|\ttype filter hook input priority 0; policy accept;|" + b"log a " * size
    ),
}


def load_inventory(shape: str, scale: int) -> None:
    group, host = SHAPES[shape]
    text = "all:\n  hosts:\n" if shape == "warnings.yaml" else ""
    for number in range(10 * scale):
        text += group.format(group=number) + "".join(host.format(group=number, index=index) for index in range(50))
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder, f"hosts{shape}")
        file.write_text(text)
        assert len(inventory.load([file]).nodes) == 500 * scale


def refuse(parse: Callable[[str], object], pieces: tuple[str, ...], scale: int) -> None:
    for piece in pieces:
        with contextlib.suppress(GridtuiError):
            parse(piece * 10_000 * scale)


def parse_posture(section: str, scale: int) -> None:
    head = b"@n who\n0\nroot\n1795298517\n@n ports.ss\ntcp LISTEN 0 1 *:22 *:*\n"
    posture.parse(b"%s@n %s\n%s" % (head, section.encode(), POSTURE[section](4000 * scale)), "n", time.time())


def read_playbook_error(scale: int) -> None:
    data = {"host": "n1", "task": "t", "task_uuid": "t", "res": {"msg": "one"}}
    event = {"event": "runner_on_failed", "event_data": data, "stdout": "Origin: a" + " " * 40_000 * scale + "b\n"}
    list(AnsibleEventReader(["n1"]).feed(event))


def read_su_output(scale: int) -> None:
    handshake = SuHandshake()
    for _ in range(400 * scale):
        handshake.feed(b"x" * 8192)


def take_playbook_results(scale: int) -> None:
    names = [f"node{number}" for number in range(20 * scale)]
    state = PlaybookRunState(names)
    for number in range(1, 51):
        state.on_progress(TaskStarted(number, f"task {number}"))
        for name in names:
            state.on_progress(TaskResult(name, number, f"task {number}", TaskState.CHANGED, "", 0.1, "", "-a\n+b\n"))


CASES: dict[str, Callable[[int], None]] = {
    **{f"inventory hosts{shape}": partial(load_inventory, shape) for shape in SHAPES},
    "invalid selections": partial(refuse, inventory.select, ("(", "!", "[", "web[1-9", "a,")),
    "invalid durations": partial(refuse, amounts.parse_duration, ("9", "1h", "1_", "1 ")),
    "invalid sizes": partial(refuse, amounts.parse_size, ("9", "1h", "1_", "1 ")),
    **{f"posture {section}": partial(parse_posture, section) for section in POSTURE},
    "a playbook's error": read_playbook_error,
    "output of su": read_su_output,
    "playbook results on the dashboard": take_playbook_results,
}


def main() -> None:
    print(measure.machine())
    for name, case in CASES.items():
        usual, large = (min(measure.call(partial(case, scale))[1].cpu for _ in range(3)) for scale in (1, 10))
        measure.check_target(name, large / max(usual, 1e-4), LIMIT)


if __name__ == "__main__":
    main()
