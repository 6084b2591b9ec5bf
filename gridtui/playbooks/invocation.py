"""The command line, environment and `ssh` wrapper for ansible-playbook.

The user's environment and ansible.cfg override gridtui's defaults, and the inventory overrides both. The exception is host key checking,
which is always on.
"""

from __future__ import annotations

import contextlib
import math
import os
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from .._base import platform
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
"""Holds the run id, to find the run's processes on a node. The connection plugin adds it to each command. For tasks that bypass the plugin
it is also sent at login: most sshd configurations accept `LC_*`."""
SOCKET = "warm"
"""The warm connection's socket, in the scratch directory."""
KEEPALIVE_INTERVAL, KEEPALIVE_COUNT = 5, 4
"""Seconds between keepalives, and how many may go unanswered: a silent node is unreachable after 20 s."""
FORKS_PER_CORE = 8
"""Each Ansible worker is a process of about 60 MB that mostly waits for its node."""
MIN_FORKS = 16

_SECRET_WORDS = ("PASS", "TOKEN", "SECRET", "VAULT", "KEY")


def find_ansible() -> str:
    """Return the path of ansible-playbook. Raises UsageError."""
    path = find("ansible-playbook")
    if not path:
        raise UsageError("ansible-playbook is not installed", hint="install ansible-core: `pip install ansible-core`")
    return path


def choose_forks(nodes: int, wanted: int = 0) -> int:
    """Return `wanted`, or else the number of nodes, limited by the controller's cores."""
    if wanted:
        return wanted
    cores = platform.count_cores()
    return max(1, min(nodes, max(MIN_FORKS, cores * FORKS_PER_CORE)))


def read_configured_keys() -> frozenset[str]:
    """Return the keys that the user's ansible.cfg sets. Environment variables would override them."""
    file = ansible_cfg.find()
    parser = ansible_cfg.read(file) if file else None
    return frozenset(key for section in parser.sections() for key in parser.options(section)) if parser else frozenset()


def has_vault_password() -> bool:
    """Whether Ansible can decrypt values."""
    names = ("vault_password_file", "vault_identity_list")
    return any(ansible_cfg.read_setting("defaults", name, f"ANSIBLE_{name.upper()}")[0] for name in names)


def build_environment(folder: Path, run: str, ssh: SshSettings, *, strategy: str = "") -> dict[str, str]:
    """Return the variables to add to the user's environment for one run. `folder` is the scratch directory."""
    user_config = read_configured_keys()
    defaults = {
        # One ssh command per task.
        "ANSIBLE_PIPELINING": ("pipelining", "True"),
        "ANSIBLE_INTERNAL_POLL_INTERVAL": ("internal_poll_interval", "0.005"),
        "ANSIBLE_PYTHON_INTERPRETER": ("interpreter_python", "auto_silent"),
        "ANSIBLE_DEPRECATION_WARNINGS": ("deprecation_warnings", "False"),
        "ANSIBLE_LOCALHOST_WARNING": ("localhost_warning", "False"),
    }
    user = {name: value for name, value in os.environ.items() if name.startswith("ANSIBLE_")}
    variables = {
        **{name: value for name, (key, value) in defaults.items() if key not in user_config},
        **user,
        # Paths, host key checking and the output format cannot be overridden.
        "ANSIBLE_SSH_CONTROL_PATH_DIR": str(folder / "s"),
        "ANSIBLE_LOCAL_TEMP": str(folder / "t"),
        "ANSIBLE_HOST_KEY_CHECKING": "True",
        "ANSIBLE_SSH_ARGS": build_ssh_args(
            ssh, ansible_cfg.read_setting("ssh_connection", "ssh_args", "ANSIBLE_SSH_ARGS")[0]
        ),
        "ANSIBLE_CONNECTION_PLUGINS": _plugin_path("connection", "warm/plugin"),
        "ANSIBLE_CALLBACK_PLUGINS": _plugin_path("callback", "plugin"),
        "GRIDTUI_PAUSE_SOCKET": str(folder / pauses.SOCKET),
        "GRIDTUI_RUN_MARK": f"{RUN_MARKER}={run}",
        "GRIDTUI_RUN_SOCKET": str(folder / SOCKET) if (folder / SOCKET).exists() else "",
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
        variables["ANSIBLE_STRATEGY"] = strategy
    return variables


def _plugin_path(kind: str, own: str) -> str:
    """Return the user's path for a kind of plugin, or Ansible's default, with gridtui's directory appended."""
    user_config, _, base = ansible_cfg.read_setting("defaults", f"{kind}_plugins", f"ANSIBLE_{kind.upper()}_PLUGINS")
    home = ansible_cfg.read_setting("defaults", "home", "ANSIBLE_HOME")[0] or "~/.ansible"
    places = (user_config or f"{home}/plugins/{kind}:/usr/share/ansible/plugins/{kind}").split(":")
    folders = [base / os.path.expanduser(os.path.expandvars(place)) for place in places]
    return ":".join(map(str, [*folders, Path(__file__).parent / own]))


def with_jump_hosts(folder: Path, ssh: SshSettings, masters: str = "") -> SshSettings:
    """Move what jump hosts need into an ssh_config in `folder`: ssh passes `-F` on to them, but not `-o`. `masters` is a ControlPath."""
    if not (ssh.known_hosts or ssh.host_keys == "accept-new" or masters or has_other_home()):
        return ssh
    lines = [f"StrictHostKeyChecking {'accept-new' if ssh.host_keys == 'accept-new' else 'yes'}"]
    if masters:
        lines += ["ControlMaster no", f"ControlPath {masters}"]
    if ssh.known_hosts:
        lines.append(f"UserKnownHostsFile {quote_path(Path(ssh.known_hosts).expanduser())}")
    files = [ssh.config] if ssh.config else ["~/.ssh/config", str(SYSTEM)]
    lines += [f'Include "{Path(file).expanduser()}"' for file in files if file != "none"]
    lines += [f"{name} {value}" for name, value in system.list_home_options({})]
    path = folder / "ssh_config"
    path.write_text("\n".join(lines) + "\n")
    path.chmod(0o600)
    return replace(ssh, config=str(path))


def share_masters(
    folder: Path, nodes: Sequence[Node], ssh: SshSettings, links: Path
) -> tuple[SshSettings, dict[str, str]]:
    """Let Ansible's ssh find the shared masters (`ssh.shared`) through links in a directory with a short path. Blocks.

    Return the settings for `build_environment`, and further variables.
    """
    masters = shared.list_for(nodes, ssh)
    pattern = f"{links}/%C"
    variables: dict[str, str] = {}
    if not masters:
        return with_jump_hosts(folder, ssh), variables
    for path, (node, _) in masters.items():
        with contextlib.suppress(FileExistsError):
            os.symlink(path, query_control_path(node, ssh, pattern))
    if any(is_node for _, is_node in masters.values()):
        variables["ANSIBLE_SSH_CONTROL_PATH"] = pattern.replace("%", "%%")
    files = {node.ssh_options.get("config", "") for node in nodes}
    if len(files) > 1 or not (file := files.pop()):
        return with_jump_hosts(folder, ssh, pattern), variables
    # The inventory's `-F` would replace ours.
    ssh = with_jump_hosts(folder, replace(ssh, config=ssh.config or file), pattern)
    for name in ("ANSIBLE_SSH_EXTRA_ARGS", "ANSIBLE_SFTP_EXTRA_ARGS", "ANSIBLE_SCP_EXTRA_ARGS"):
        given = ansible_cfg.read_setting("ssh_connection", name.removeprefix("ANSIBLE_").lower(), name)[0]
        variables[name] = f"{given} -F {quote(ssh.config)}".strip()
    return ssh, variables


def build_ssh_args(ssh: SshSettings, extra: str = "") -> str:
    """Return ANSIBLE_SSH_ARGS. It precedes the inventory's options, and the first value of an option wins (ssh(1))."""
    options = {
        "ControlMaster": "auto",
        "ControlPersist": "60s",
        "StrictHostKeyChecking": "accept-new" if ssh.host_keys == "accept-new" else "yes",
        "UpdateHostKeys": "no",
        "ServerAliveInterval": str(KEEPALIVE_INTERVAL),
        "ServerAliveCountMax": str(KEEPALIVE_COUNT),
        "ConnectTimeout": str(math.ceil(ssh.connect_timeout)),
    }
    words: list[str] = []
    if ssh.config:
        words += ["-F", "none" if ssh.config == "none" else str(Path(ssh.config).expanduser())]
    if ssh.known_hosts:
        options["UserKnownHostsFile"] = quote_path(Path(ssh.known_hosts).expanduser())
    # Last: the relay reads the user's options after it. SetEnv would replace the user's, whereas SendEnv adds.
    options["SendEnv"] = RUN_MARKER
    words += [part for name, value in options.items() for part in ("-o", f"{name}={value}")]
    return " ".join([*(quote(word) for word in words), *([extra] if extra else [])])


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
    """Return ansible-playbook's arguments. `limit` is a file of host patterns, `variables` are files, `password` is a pipe."""
    arguments = [*command(ansible), *(part for source in sources for part in ("-i", source))]
    arguments += ["--limit", f"@{limit}", "--forks", str(forks)]
    arguments += [part for path in variables for part in ("--extra-vars", f"@{path}")]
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
    return [os.path.abspath(path) for path in paths] or ["localhost,"]


def strip_secrets(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the Ansible variables that are safe to store with a run."""
    return {
        name: value
        for name, value in sorted(environment.items())
        if name.startswith("ANSIBLE_")
        and (name == "ANSIBLE_HOST_KEY_CHECKING" or not any(word in name for word in _SECRET_WORDS))
    }


SSH_EXECUTABLE = "ANSIBLE_SSH_EXECUTABLE"

# Strips whatever the login shell prints before a command's output. Ansible reads paths and file contents from that output, so a noisy
# .bashrc would corrupt them. If the first command of a connection finds the shell silent, later ones go straight to ssh. If the marker
# never appears, the output is passed on, because it explains why the account cannot run commands. A command of several words comes from
# another program, such as Mitogen or rsync, and is left alone.
_SSH_WRAPPER = f"""#!/bin/sh
for word; do
    case $word in
    -O) exec ssh "$@" ;;
    ControlPath=*) socket=${{word#*=}} ;;
    esac
done
while getopts :B:b:c:D:E:e:F:I:i:J:L:l:m:o:P:p:Q:R:S:W:w: _; do :; done
[ $(($# - OPTIND)) = 1 ] || exec ssh "$@"
socket=${{socket#\\"}} socket=${{socket%\\"}}
case $socket in *%*) socket= ;; esac
[ -z "$socket" ] || [ ! -e "$socket.silent" ] || exec ssh "$@"
left=$#
for word; do
    left=$((left - 1))
    [ $left -gt 0 ] || word="/bin/sh -c 'echo {preamble.MARK}'
$word"
    set -- "$@" "$word"
    shift
done
exec 3>&1
status=$({{ {{ ssh "$@" 3>&- 4>&-; echo $? >&4; }} | {{
    IFS= read -r line
    case $line in {preamble.MARK}*) [ -z "$socket" ] || : >"$socket.silent" ;; esac
    banner=$line
    until case $line in *{preamble.MARK}*) ;; *) false ;; esac; do
        IFS= read -r line || {{ printf '%s\\n' "$banner" "$line"; exit; }}
        [ ${{#banner}} -gt 9999 ] || banner="$banner
$line"
    done
    exec cat
}} >&3 4>&-; }} 4>&1)
exit "${{status:-255}}"
"""


def install_ssh_wrapper(folder: Path, environment: Mapping[str, str]) -> dict[str, str]:
    """Write the wrapper and return the variable that selects it; empty if the user chose a program or `folder` is noexec."""
    if SSH_EXECUTABLE in environment or "ssh_executable" in read_configured_keys():
        return {}
    path = folder / "ssh"
    path.write_text(_SSH_WRAPPER)
    path.chmod(0o700)
    return {SSH_EXECUTABLE: str(path)} if os.access(path, os.X_OK) else {}
