"""`gridtui playbook run` against Ansible with its defaults, with pipelining and with Mitogen, and against pyinfra.

own: facts and ten tasks, on logins of one sshd on this machine.
shipped: seven playbooks on three lab nodes that already have their packages, one round.
In the `first` run everything changes, in the `repeat` run nothing may. Nodes and controller share this machine's cores.
"""

from __future__ import annotations

import argparse
import re
import shutil
import sys
import tempfile
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

from benchmarks import measure, peers
from benchmarks.openssh import Farm, farm
from tests.lab.lab import Lab, narrate
from tests.lab.plays import ROOT, SEVEN

BIN = Path(sys.executable).parent
STATES = ("first", "repeat")
STOCK = "Ansible, defaults"
MITOGEN = "Ansible, Mitogen"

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


def methods(work: Farm, folder: Path, target: Path) -> dict[str, Callable[[], measure.Cost]]:
    """Return a function that performs one run, for each tool."""
    play = folder / "play.yml"
    play.write_text(_PLAY.format(place=target))
    (folder / "a.conf").write_text("a = 1\n")
    (folder / "f.conf").write_text("f = 5\n")
    (folder / "b.pyinfra.j2").write_text("for {{ name_of_host }}\n")
    (folder / "deploy.py").write_text(_DEPLOY.format(place=target))
    hosts = folder / "hosts.py"
    known_hosts = folder.parent / "farm" / "known_hosts"
    config = {"ssh_config_file": str(work.ssh_config), "ssh_known_hosts_file": str(known_hosts)}
    hosts.write_text(f"all = [(f'n{{i}}', {config!r}) for i in range(1, {work.count + 1})]\n")

    def cold(env: dict[str, str], *argv: str | Path) -> measure.Cost:
        """Close the ssh masters afterwards, so that the next run has to log in."""
        env = work.environment | {"ANSIBLE_SSH_CONTROL_PATH_DIR": str(folder / "cp")} | env
        cost = measure.command(*argv, env=env, cwd=folder)
        for socket in (folder / "cp").glob("*"):
            measure.command("ssh", "-O", "exit", "-o", f"ControlPath={socket}", "none", expect=None)
        return cost

    ansible = BIN / "ansible-playbook", "-i", work.inventory, play
    ours = BIN / "gridtui", "-i", work.inventory, "playbook", "run", play, "--yes"
    mitogen = peers.tune_ansible(mitogen=True)
    plugins = {"ANSIBLE_STRATEGY_PLUGINS": mitogen["ANSIBLE_STRATEGY_PLUGINS"]}
    pyinfra = {"PYTHONPATH": str(peers.install("pyinfra"))}
    return {
        "gridtui": partial(cold, {}, *ours),
        "gridtui, Mitogen": partial(cold, plugins, *ours, "--strategy", "mitogen_linear"),
        STOCK: partial(cold, {}, *ansible),
        "Ansible, pipelining": partial(cold, peers.tune_ansible(), *ansible),
        MITOGEN: partial(cold, mitogen, *ansible),
        "pyinfra": partial(cold, pyinfra, sys.executable, "-m", "pyinfra", "-y", hosts, "deploy.py"),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nodes", type=int, default=4)
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--playbooks", nargs="+", default=SEVEN, help="the shipped ones to run")
    parser.add_argument("--only", choices=("own", "shipped"))
    options = parser.parse_args()
    print(f"playbook; {measure.machine()}")
    if options.only != "shipped":
        own(options)
    if options.only != "own":
        shipped(options.playbooks)


def own(options: argparse.Namespace) -> None:
    """Ten tasks."""
    with (
        tempfile.TemporaryDirectory(prefix="gt-") as name,
        farm(Path(name) / "farm", options.nodes, "Subsystem sftp internal-sftp") as work,
    ):
        folder = Path(name) / "play"
        target = Path(name) / "target"
        folder.mkdir()
        (folder / "b.j2").write_text("for {{ ansible_facts.hostname }}\n")
        for state in STATES:
            costs: dict[str, list[measure.Cost]] = {}
            for _ in range(options.runs):  # interleaved, so that background load affects all equally
                for method, run in methods(work, folder, target).items():
                    own_files = Path(name) / method  # each tool writes slightly different ones
                    if state == "first":
                        shutil.rmtree(own_files, ignore_errors=True)
                        own_files.mkdir()
                    own_files.rename(target)
                    costs.setdefault(method, []).append(checked(run(), state))
                    target.rename(own_files)
            middle = {method: measure.median_of(seen) for method, seen in costs.items()}
            measure.table(f"{state}, {options.nodes} nodes", middle, against=MITOGEN)
            measure.check_target(f"wall against {MITOGEN}", middle["gridtui"].wall / middle[MITOGEN].wall, 0.8)


def shipped(names: Sequence[str]) -> None:
    """Run them with each program, on nodes that have only their packages."""
    lab = Lab(say=narrate, login="root")
    costs: dict[str, dict[str, measure.Cost]] = {state: {} for state in STATES}
    stock = [BIN / "ansible-playbook", "-i", lab.inventory, *(ROOT / "playbooks" / f"{name}.yml" for name in names)]
    ours = [BIN / "gridtui", "-i", lab.inventory, "playbook", "run", *names]
    with lab.lock(timeout=60), tempfile.TemporaryDirectory(prefix="gt-") as folder:
        was_up = bool(lab.nodes)
        lab.up(3)
        try:
            tools = (STOCK, stock, {}), ("Ansible, pipelining", stock, peers.tune_ansible()), ("gridtui", ours, {})
            lab.remake()
            measure.command(*ours, env=(env := make_environment(folder)), timeout=1800)
            for method, args, tuning in tools:
                measure.command(*ours, "--undo", "-e", "gridtui_remove_packages=false", env=env, timeout=1800)
                env = make_environment(folder) | tuning
                for state in STATES:
                    costs[state][method] = checked(measure.command(*args, env=env, timeout=1800), state)
            costs["repeat"]["gridtui, third run"] = checked(measure.command(*ours, env=env), "repeat")
            costs["repeat"]["gridtui --no-skip-matching"] = checked(
                measure.command(*ours, "--no-skip-matching", env=env), "repeat"
            )
        finally:
            if not was_up:
                lab.down()
    for state, found in costs.items():
        measure.table(f"{state}, {len(names)} shipped playbooks, 3 nodes", found, against=STOCK)
        limit = 0.4 if state == "first" else 0.1
        measure.check_target(f"wall against {STOCK}", found["gridtui"].wall / found[STOCK].wall, limit)


def make_environment(folder: str) -> dict[str, str]:
    """Return the variables of a controller without any state."""
    homes = dict.fromkeys(("XDG_STATE_HOME", "XDG_CONFIG_HOME", "ANSIBLE_HOME"), tempfile.mkdtemp(dir=folder))
    return homes | {"PYTHONDONTWRITEBYTECODE": ""}


def checked(cost: measure.Cost, state: str) -> measure.Cost:
    """Raises RuntimeError if a repeat run changed something."""
    if state == "repeat" and re.search(r"changed=[1-9]|: changed: ", cost.output):
        raise RuntimeError(f"the repeat run is not idempotent\n{cost.output}")
    return cost


if __name__ == "__main__":
    main()
