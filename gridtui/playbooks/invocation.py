"""The command line, environment and `ssh` wrapper for ansible-playbook.

The user's environment and ansible.cfg override gridtui's defaults, and the inventory overrides both. The exception is
host key checking, which is always on.

The "scratch directory" is the private temporary directory of one run. A "master" is an open SSH connection that other
ssh processes can use through a socket, its ControlPath (ssh_config(5)).
"""

from __future__ import annotations

import contextlib
import math
import os
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from .._base import platform
from .._base.scripts import read_script
from ..errors import UsageError
from ..inventory import ansible_cfg
from ..inventory.ansible_cli import command, find
from ..model import Node
from ..settings import SshSettings
from ..ssh import preamble, shared, system
from ..ssh.config import has_other_home, query_control_path, quote_path
from ..ssh.config.files import SYSTEM
from ..ssh.quote import quote
from . import pauses
from .model import PlaybookPlan

RUN_MARKER = "LC_GRIDTUI_RUN"
"""The environment variable that holds the run id, by which the run's processes are found on a node.

The connection plugin adds it to each command. For tasks that bypass the plugin, it is also sent at login: most sshd
configurations accept `LC_*`.
"""
SSH_EXECUTABLE = "ANSIBLE_SSH_EXECUTABLE"
SOCKET = "warm"
"""The warm connection's socket, in the scratch directory."""
KEEPALIVE_INTERVAL = 5
"""Seconds between keepalives."""
KEEPALIVE_COUNT = 4
"""How many keepalives may go unanswered: a silent node is unreachable after 20 s."""
FORKS_PER_CORE = 8
"""Each Ansible worker is a process of about 60 MB that mostly waits for its node."""
MIN_FORKS = 16

_SECRET_WORDS = ("PASS", "TOKEN", "SECRET", "VAULT", "KEY")
"""A variable with one of these words in its name may hold a secret."""
_DEFAULTS = (
    ("ANSIBLE_PIPELINING", "pipelining", "True"),  # one ssh command per task
    ("ANSIBLE_INTERNAL_POLL_INTERVAL", "internal_poll_interval", "0.005"),
    ("ANSIBLE_PYTHON_INTERPRETER", "interpreter_python", "auto_silent"),
    ("ANSIBLE_DEPRECATION_WARNINGS", "deprecation_warnings", "False"),
    ("ANSIBLE_LOCALHOST_WARNING", "localhost_warning", "False"),
)
"""gridtui's defaults for Ansible: the environment variable, the same setting's key in ansible.cfg, and the value."""


def find_ansible() -> str:
    """Return the path of ansible-playbook. Raises UsageError."""
    path = find("ansible-playbook")
    if not path:
        raise UsageError("ansible-playbook is not installed", hint="install ansible-core: `pip install ansible-core`")
    return path


def choose_forks(nodes: int, wanted: int = 0) -> int:
    """Return how many nodes Ansible works on at once: `wanted` if it is set, or else all, up to a limit."""
    if wanted:
        return wanted
    limit = max(MIN_FORKS, platform.count_cores() * FORKS_PER_CORE)
    return max(1, min(nodes, limit))


def read_configured_keys() -> frozenset[str]:
    """Return the keys that the user's ansible.cfg sets, in any section.

    An environment variable overrides the file, so gridtui must not set its own defaults for these keys.
    """
    file = ansible_cfg.find()
    if not file:
        return frozenset()
    parser = ansible_cfg.read(file)
    keys: set[str] = set()
    for section in parser.sections():
        keys.update(parser.options(section))
    return frozenset(keys)


def _read_setting(section: str, key: str, variable: str) -> str:
    """Return the value of one of Ansible's settings, from the environment `variable` or ansible.cfg; "" if unset."""
    value, _, _ = ansible_cfg.read_setting(section, key, variable)
    return value


def has_vault_password() -> bool:
    """Whether Ansible can decrypt values."""
    names = ("vault_password_file", "vault_identity_list")
    return any(_read_setting("defaults", name, "ANSIBLE_" + name.upper()) for name in names)


def build_environment(folder: Path, run: str, ssh: SshSettings, *, strategy: str = "") -> dict[str, str]:
    """Return the variables to add to the user's environment for one run. `folder` is the scratch directory.

    `run` is the run's id, and `strategy` is Ansible's strategy plugin, or "" for the default.
    """
    configured_keys = read_configured_keys()
    defaults = {name: value for name, key, value in _DEFAULTS if key not in configured_keys}
    from_user = {name: value for name, value in os.environ.items() if name.startswith("ANSIBLE_")}

    user_ssh_args = _read_setting("ssh_connection", "ssh_args", "ANSIBLE_SSH_ARGS")
    # The socket exists only if warm/relay.py is running. Without it, our connection plugin uses plain ssh.
    warm_socket = folder / SOCKET
    # The user cannot override these: paths, host key checking and the output format.
    enforced = {
        "ANSIBLE_SSH_CONTROL_PATH_DIR": str(folder / "s"),  # short, because the path of a socket is limited
        "ANSIBLE_LOCAL_TEMP": str(folder / "t"),
        "ANSIBLE_HOST_KEY_CHECKING": "True",
        "ANSIBLE_SSH_ARGS": build_ssh_args(ssh, user_ssh_args),
        "ANSIBLE_CONNECTION_PLUGINS": _plugin_path("connection", "warm/plugin"),
        "ANSIBLE_CALLBACK_PLUGINS": _plugin_path("callback", "plugin"),
        "GRIDTUI_PAUSE_SOCKET": str(folder / pauses.SOCKET),
        "GRIDTUI_RUN_MARK": f"{RUN_MARKER}={run}",
        "GRIDTUI_RUN_SOCKET": str(warm_socket) if warm_socket.exists() else "",
        "ANSIBLE_NOCOLOR": "True",
        "ANSIBLE_FORCE_COLOR": "False",
        "ANSIBLE_STDOUT_CALLBACK": "default",
        "ANSIBLE_CALLBACK_RESULT_FORMAT": "json",
        "ANSIBLE_DISPLAY_ARGS_TO_STDOUT": "False",
        "ANSIBLE_KEEP_REMOTE_FILES": "False",
        "ANSIBLE_RETRY_FILES_ENABLED": "False",
        RUN_MARKER: run,
    }
    if strategy:
        enforced["ANSIBLE_STRATEGY"] = strategy
    return defaults | from_user | enforced


def _plugin_path(kind: str, own_folder: str) -> str:
    """Return the search path for a kind of plugin: the user's or Ansible's default, then gridtui's `own_folder`."""
    # Relative paths in the `configured` value begin at the directory `base`.
    configured, _, base = ansible_cfg.read_setting("defaults", f"{kind}_plugins", f"ANSIBLE_{kind.upper()}_PLUGINS")
    home = _read_setting("defaults", "home", "ANSIBLE_HOME") or "~/.ansible"
    default = f"{home}/plugins/{kind}:/usr/share/ansible/plugins/{kind}"

    places = (configured or default).split(":")
    folders = [base / os.path.expanduser(os.path.expandvars(place)) for place in places]
    folders.append(Path(__file__).parent / own_folder)
    return ":".join(map(str, folders))


def _choose_host_key_checking(ssh: SshSettings) -> str:
    """Return the value for ssh's StrictHostKeyChecking."""
    return "accept-new" if ssh.host_keys == "accept-new" else "yes"


def with_jump_hosts(folder: Path, ssh: SshSettings, masters: str = "") -> SshSettings:
    """Return settings that also apply to jump hosts.

    ssh passes `-F` on to a jump host, but not `-o`. So if there are such options, this writes them to an ssh_config in
    `folder`, and the returned settings use that file. `masters` is a ControlPath at which ssh can find masters.
    """
    # `has_other_home` is true if $HOME is not the home directory in which ssh looks for its files.
    needs_config = ssh.known_hosts or ssh.host_keys == "accept-new" or masters or has_other_home()
    if not needs_config:
        return ssh

    lines = ["StrictHostKeyChecking " + _choose_host_key_checking(ssh)]
    if masters:
        lines += ["ControlMaster no", f"ControlPath {masters}"]
    if ssh.known_hosts:
        lines.append("UserKnownHostsFile " + quote_path(Path(ssh.known_hosts).expanduser()))
    # With `-F`, ssh reads no other file by itself.
    files = [ssh.config] if ssh.config else ["~/.ssh/config", str(SYSTEM)]
    included = [Path(file).expanduser() for file in files if file != "none"]  # as in `-F none`: no file
    lines += [f'Include "{path}"' for path in included]
    # If ssh would look in another home directory, point it to the default keys and known_hosts in $HOME. These lines
    # come last, because they are only defaults. The empty `config` says that no host has settings of its own.
    lines += [f"{name} {value}" for name, value in system.list_home_options(config={})]

    config = folder / "ssh_config"
    config.write_text("\n".join(lines) + "\n")
    config.chmod(0o600)
    return replace(ssh, config=str(config))


def share_masters(
    folder: Path, nodes: Sequence[Node], ssh: SshSettings, links: Path
) -> tuple[SshSettings, dict[str, str]]:
    """Let Ansible's ssh use the masters that are already open (`ssh.shared`), for nodes and jump hosts. Blocks.

    It finds their sockets through symbolic links in the directory `links`, whose path must be short. An ssh_config may
    be written to `folder`. Return the settings for `build_environment`, and further environment variables.
    """
    # For each master's socket: the node or jump host to which it is connected, and whether that is one of `nodes`.
    masters = shared.list_for(nodes, ssh)
    if not masters:
        return with_jump_hosts(folder, ssh), {}

    # ssh replaces %C by a hash of the host, port and user. Each master gets a link under the name that ssh will try.
    control_path = f"{links}/%C"
    variables: dict[str, str] = {}
    for socket, (host, is_node) in masters.items():
        with contextlib.suppress(FileExistsError):
            os.symlink(socket, query_control_path(host, ssh, template=control_path))
        if is_node:  # and not just a jump host
            # Ansible formats this setting with the % operator of Python.
            variables["ANSIBLE_SSH_CONTROL_PATH"] = control_path.replace("%", "%%")

    # The option `config` is the file that the inventory gives to ssh with `-F`.
    inventory_configs = {node.ssh_options.get("config", "") for node in nodes}
    common_config = inventory_configs.pop() if len(inventory_configs) == 1 else ""
    if not common_config:
        return with_jump_hosts(folder, ssh, masters=control_path), variables

    # The inventory gives all nodes the same `-F`, which would replace ours. Include that file in ours, and pass ours
    # again among the extra arguments, which come last.
    ssh = with_jump_hosts(folder, replace(ssh, config=ssh.config or common_config), masters=control_path)
    for key in ("ssh_extra_args", "sftp_extra_args", "scp_extra_args"):
        name = "ANSIBLE_" + key.upper()
        user_args = _read_setting("ssh_connection", key, name)
        variables[name] = f"{user_args} -F {quote(ssh.config)}".strip()
    return ssh, variables


def build_ssh_args(ssh: SshSettings, extra: str = "") -> str:
    """Return the value of ANSIBLE_SSH_ARGS: gridtui's options, followed by the user's own (`extra`).

    These come before the inventory's options, and the first value of an option wins (ssh(1)).
    """
    options = {
        "ControlMaster": "auto",
        "ControlPersist": "60s",
        "StrictHostKeyChecking": _choose_host_key_checking(ssh),
        "UpdateHostKeys": "no",
        "ServerAliveInterval": str(KEEPALIVE_INTERVAL),
        "ServerAliveCountMax": str(KEEPALIVE_COUNT),
        "ConnectTimeout": str(math.ceil(ssh.connect_timeout)),
    }
    if ssh.known_hosts:
        options["UserKnownHostsFile"] = quote_path(Path(ssh.known_hosts).expanduser())
    # This must be last: warm/relay.py takes all that follows it for the user's options.
    # SetEnv would replace the user's own SetEnv, whereas SendEnv adds to the user's.
    options["SendEnv"] = RUN_MARKER

    words: list[str] = []
    if ssh.config:
        config = "none" if ssh.config == "none" else str(Path(ssh.config).expanduser())
        words += ["-F", config]
    for name, value in options.items():
        words += ["-o", f"{name}={value}"]
    own_args = quote(*words)
    return f"{own_args} {extra}" if extra else own_args


def build_arguments(
    ansible: str,
    plan: PlaybookPlan,
    playbooks: Sequence[Path],
    sources: Sequence[str],
    limit: Path,
    variables: Sequence[Path],
    *,
    forks: int,
    password: Path | None = None,
) -> list[str]:
    """Return the command line of ansible-playbook, whose path is `ansible`.

    `sources` are the inventories, `limit` is a file of host patterns, `variables` are files of extra variables, and
    `password` is a named pipe that gives the sudo password.
    """
    arguments = list(command(ansible))  # `PYTHON OPTIONS... ansible-playbook`, or only the program
    for source in sources:
        arguments += ["-i", source]
    arguments += ["--limit", f"@{limit}", "--forks", str(forks)]
    for path in variables:
        arguments += ["--extra-vars", f"@{path}"]

    flags = {"--check": plan.check, "--diff": plan.diff, "--become": plan.become}
    options = {
        "--tags": ",".join(plan.tags),
        "--skip-tags": ",".join(plan.skip_tags),
        "--start-at-task": plan.start_at_task,
        "--user": plan.user,
        "--become-password-file": password,
    }
    arguments += [flag for flag, is_set in flags.items() if is_set]
    arguments += [f"{name}={value}" for name, value in options.items() if value]
    return [*arguments, *map(str, playbooks)]


def list_inventory_sources(paths: Sequence[Path]) -> list[str]:
    """Return the values for Ansible's `-i`: the inventory files, or localhost if there are none."""
    # The comma tells Ansible that this is a list of hosts, and not a file.
    return [os.path.abspath(path) for path in paths] or ["localhost,"]


def strip_secrets(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the Ansible variables that are safe to store with a run."""
    return {name: value for name, value in sorted(environment.items()) if _is_safe_to_store(name)}


def _is_safe_to_store(name: str) -> bool:
    if name == "ANSIBLE_HOST_KEY_CHECKING":  # no secret, despite the word KEY
        return True
    return name.startswith("ANSIBLE_") and not any(word in name for word in _SECRET_WORDS)


def install_ssh_wrapper(folder: Path, environment: Mapping[str, str]) -> dict[str, str]:
    """Write ssh_wrapper.sh to `folder`, and return the environment variable that makes Ansible use it.

    The wrapper drops what a node's login shell prints before a command's output: all up to `preamble.MARK`. The result
    is empty if the user has chosen a program in place of ssh, or if `folder` is mounted noexec.
    """
    if SSH_EXECUTABLE in environment or "ssh_executable" in read_configured_keys():
        return {}

    script = read_script(Path(__file__).with_name("ssh_wrapper.sh"))
    path = folder / "ssh"
    path.write_text(f"#!/bin/sh\noutput_mark={preamble.MARK}\n{script}")
    path.chmod(0o700)
    return {SSH_EXECUTABLE: str(path)} if os.access(path, os.X_OK) else {}
