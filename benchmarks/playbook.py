"""`gridtui playbook run` against `ansible-playbook` with its defaults: five forks and no pipelining.

    python -m benchmarks.playbook [--only own|shipped] [--nodes 4] [--runs 3] [--peers PYTHON]

own: facts and ten tasks, on logins of one sshd on this machine. shipped: seven playbooks on three lab nodes, one round.
In the `first` run everything changes, in the `repeat` run nothing may. `--peers` names the Python of an environment with
ansible-core, mitogen and pyinfra, which then make the same ten changes. Nodes and controller share this machine's cores.
"""

from __future__ import annotations

import argparse
import re
import shutil
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path

from benchmarks import measure
from benchmarks.openssh import Farm, farm
from tests.lab.lab import Lab, narrate
from tests.lab.plays import ROOT, SEVEN

BIN = Path(sys.executable).parent
TARGETS = {"first": 0.4, "repeat": 0.1}
"""Targets, relative to the wall time of stock Ansible."""

_PLAY = """\
- name: Ten tasks
  hosts: all
  vars:
    place: "{place}/{{{{ inventory_hostname }}}}"
  tasks:
    - name: A folder
      ansible.builtin.file: {{path: "{{{{ place }}}}", state: directory, mode: "0755"}}
    - name: A folder within
      ansible.builtin.file: {{path: "{{{{ place }}}}/conf.d", state: directory, mode: "0750"}}
    - name: A file
      ansible.builtin.copy: {{content: "a = 1\\n", dest: "{{{{ place }}}}/a.conf", mode: "0644"}}
    - name: A template
      ansible.builtin.template: {{src: b.j2, dest: "{{{{ place }}}}/conf.d/b.conf", mode: "0644"}}
    - name: A line
      ansible.builtin.lineinfile: {{path: "{{{{ place }}}}/c.conf", create: true, line: "c = 2"}}
    - name: A block
      ansible.builtin.blockinfile: {{path: "{{{{ place }}}}/c.conf", block: "d = 3\\ne = 4"}}
    - name: A link
      ansible.builtin.file: {{src: "{{{{ place }}}}/a.conf", dest: "{{{{ place }}}}/link", state: link}}
    - name: A command
      ansible.builtin.command: {{cmd: "touch {{{{ place }}}}/made", creates: "{{{{ place }}}}/made"}}
    - name: A stat
      ansible.builtin.stat: {{path: "{{{{ place }}}}/made"}}
      register: seen
    - name: Another file
      ansible.builtin.copy: {{content: "f = 5\\n", dest: "{{{{ place }}}}/f.conf", mode: "0600"}}
      when: seen.stat.exists
"""

_DEPLOY = """\
from pyinfra import host
from pyinfra.operations import files, server
place = f"{place}/{{host.name}}"
files.directory(path=place, mode="755")
files.directory(path=f"{{place}}/conf.d", mode="750")
files.put(src="a.conf", dest=f"{{place}}/a.conf", mode="644")
files.template(src="b.pyinfra.j2", dest=f"{{place}}/conf.d/b.conf", mode="644", name_of_host=host.name)
files.line(path=f"{{place}}/c.conf", line="c = 2")
files.block(path=f"{{place}}/c.conf", content="d = 3\\ne = 4")
files.link(path=f"{{place}}/link", target=f"{{place}}/a.conf")
server.shell(commands=[f"test -e {{place}}/made || touch {{place}}/made"])
server.shell(commands=[f"stat {{place}}/made"])
files.put(src="f.conf", dest=f"{{place}}/f.conf", mode="600")
"""


def methods(work: Farm, folder: Path, target: Path, peers: Path | None) -> dict[str, Callable[[], measure.Cost]]:
    """Return a function that performs one run, for each installed tool."""
    play = folder / "play.yml"
    play.write_text(_PLAY.format(place=target))
    (folder / "a.conf").write_text("a = 1\n")
    (folder / "f.conf").write_text("f = 5\n")
    (folder / "b.pyinfra.j2").write_text("for {{ name_of_host }}\n")
    (folder / "deploy.py").write_text(_DEPLOY.format(place=target))
    stock = {**work.environment, "ANSIBLE_SSH_CONTROL_PATH_DIR": str(folder / "cp")}
    # `cold` closes ssh masters, so that the next run has to log in.
    args: list[str | Path] = ["playbook", "run", play, "--yes"]

    def cold(*argv: str | Path, env: dict[str, str], cwd: Path | None = None) -> measure.Cost:
        cost = measure.command(*argv, env=env, cwd=cwd)
        for socket in (folder / "cp").glob("*"):
            measure.command("ssh", "-O", "exit", "-o", f"ControlPath={socket}", "none", expect=None)
        return cost

    found: dict[str, Callable[[], measure.Cost]] = {
        "ansible-playbook": lambda: cold(BIN / "ansible-playbook", "-i", work.inventory, play, env=stock),
        "gridtui": lambda: cold(BIN / "gridtui", "-i", work.inventory, *args, env=work.environment),
    }
    if peers:
        plugins = next(peers.parent.parent.glob("lib/python*/site-packages/ansible_mitogen/plugins/strategy"), None)
        if plugins:
            mitogen = {
                **work.environment,
                "ANSIBLE_STRATEGY_PLUGINS": str(plugins),
            }
            found["gridtui, mitogen_linear"] = lambda: cold(
                BIN / "gridtui", "-i", work.inventory, *args, "--strategy", "mitogen_linear", env=mitogen
            )
        if (peers.parent / "pyinfra").exists():
            hosts = folder / "hosts.py"
            config = {
                "ssh_config_file": str(work.ssh_config),
                "ssh_known_hosts_file": str(folder.parent / "farm" / "known_hosts"),
            }
            hosts.write_text(f"all = [(f'n{{i}}', {config!r}) for i in range(1, {work.count + 1})]\n")
            found["pyinfra"] = lambda: cold(
                peers.parent / "pyinfra", "-y", hosts, "deploy.py", env=work.environment, cwd=folder
            )
    return found


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nodes", type=int, default=4)
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--peers", type=Path, metavar="PYTHON", help="use mitogen and pyinfra from this interpreter")
    parser.add_argument("--only", choices=("own", "shipped"))
    options = parser.parse_args()
    print(f"playbook; {measure.machine()}")
    met = [options.only == "shipped" or own(options), options.only == "own" or shipped()]
    return 0 if all(met) else 1


def own(options: argparse.Namespace) -> bool:
    """Ten tasks."""
    met = True
    with (
        tempfile.TemporaryDirectory(prefix="gt-") as name,
        farm(Path(name) / "farm", options.nodes, "Subsystem sftp internal-sftp") as work,
    ):
        folder, target = Path(name) / "play", Path(name) / "target"
        folder.mkdir()
        (folder / "b.j2").write_text("for {{ ansible_facts.hostname }}\n")
        for state in TARGETS:
            costs: dict[str, list[measure.Cost]] = {}
            for _ in range(options.runs):  # interleaved, so that background load affects all equally
                for method, run in methods(work, folder, target, options.peers).items():
                    own_files = Path(name) / method  # each tool writes slightly different ones
                    if state == "first":
                        shutil.rmtree(own_files, ignore_errors=True)
                        own_files.mkdir()
                    own_files.rename(target)
                    costs.setdefault(method, []).append(checked(run(), state))
                    target.rename(own_files)
            middle = {method: measure.median_of(seen) for method, seen in costs.items()}
            measure.table(f"{state}, {options.nodes} nodes", middle, against="ansible-playbook")
            met &= measure.check_target(
                "wall against stock", middle["gridtui"].wall / middle["ansible-playbook"].wall, TARGETS[state]
            )
    return met


def shipped() -> bool:
    """Seven playbooks, on new nodes for each program."""
    lab = Lab(say=narrate, login="root")
    costs: dict[str, dict[str, measure.Cost]] = {state: {} for state in TARGETS}
    stock = [BIN / "ansible-playbook", "-i", lab.inventory, *(ROOT / "playbooks" / f"{name}.yml" for name in SEVEN)]
    ours = [BIN / "gridtui", "-i", lab.inventory, "playbook", "run", *SEVEN]
    with lab.lock(timeout=60), tempfile.TemporaryDirectory(prefix="gt-") as folder:
        was_up = bool(lab.nodes)
        lab.up(3)
        try:
            for method, args in (("ansible-playbook", stock), ("gridtui", ours)):
                lab.remake()
                env = dict.fromkeys(("XDG_STATE_HOME", "XDG_CONFIG_HOME", "ANSIBLE_HOME"), f"{folder}/{method}")
                env["PYTHONDONTWRITEBYTECODE"] = ""
                for state in TARGETS:
                    costs[state][method] = checked(measure.command(*args, env=env, timeout=1800), state)
            costs["repeat"]["gridtui, third run"] = checked(measure.command(*ours, env=env), "repeat")
            costs["repeat"]["gridtui --no-skip-matching"] = checked(
                measure.command(*ours, "--no-skip-matching", env=env), "repeat"
            )
        finally:
            if not was_up:
                lab.down()
    met = True
    for state, found in costs.items():
        measure.table(f"{state}, seven shipped playbooks, 3 nodes", found, against="ansible-playbook")
        met &= measure.check_target(
            "wall against stock", found["gridtui"].wall / found["ansible-playbook"].wall, TARGETS[state]
        )
    return measure.check_target("seconds", costs["repeat"]["gridtui"].wall, 15) and met


def checked(cost: measure.Cost, state: str) -> measure.Cost:
    """Raises RuntimeError if a repeat run changed something."""
    if state == "repeat" and re.search(r"changed=[1-9]|: changed: ", cost.output):
        raise RuntimeError(f"the repeat run is not idempotent\n{cost.output}")
    return cost


if __name__ == "__main__":
    sys.exit(main())
