"""Assemble the launcher: the POSIX sh functions that run one attempt of a job at one sandbox level.

The launcher is joined from the `.sh` files in this directory, its fragments. The keeper, the process on the node that
watches the attempt, sources it. The keeper sets `job`, `work`, `unit`, `uid`, `levels` and, once known, `pid`
(see common.sh). The launcher defines:

    launch              become the job; called in a subshell, whose exit status is the job's
    began               succeed if the job's own command was started
    signal NAME         signal the job's processes, but not those of the sandbox
    freeze, thaw        pause the job, and let it continue
    weight low|normal   fail if `low` cannot help other users; without a cgroup, only root can return to normal
    usage               print `cpu SECONDS`, `throttled SECONDS` and `memory BYTES` if known; call it in the shell that
                        waited for `launch`
    oom                 succeed after an OOM kill; call it after `usage`
    sweep               remove all processes, cgroups, units and containers; idempotent, and callable from any process.
                        Fails if processes remain

All its other global names start with `box_`. It creates `began`, `refused`, `times`, `box`, `box.*` and `tmp/` in the
attempt directory, and works in dash, bash, busybox and mksh with any IFS and glob setting.

Each keeper parses its whole launcher, so a job gets only the fragments that it needs. The probe (probe.sh) finds out
which levels work on a node. The holder (holder.sh) is a systemd service that many jobs share.
"""

from __future__ import annotations

import hashlib
import math
import re
from collections.abc import Mapping, Sequence
from pathlib import Path

from ..._base.compat import renamed_keywords
from ..._base.scripts import read_stripped_script
from ...ssh import quote
from ..model import AttemptKey, JobId, Mount, Needs, Sandbox, SandboxLevel, Spec, StartRequest

BASE_TASKS = 512
TASKS_PER_CPU = 256
"""Limit on processes and threads: enough for several threads per core, too few for a fork bomb to do harm."""

_COMMON = ("common.sh", "counts.sh", "control.sh", "limits.sh")
"""The fragments that every launcher has."""
_CGROUP_CREATION = ("cgroup.sh", "scope.sh")
"""The fragments with which a launcher creates the job's cgroups."""

_Variables = dict[str, str | int]


@renamed_keywords(order="request")
def build_launcher(request: StartRequest, level: SandboxLevel) -> str:
    """Return the launcher for an attempt at this level. It is smaller than 27 kB unless there are many mounts."""
    variables, body = _build_parts(request, level)
    shared = _read_fragments(_COMMON)
    systemd_creates_cgroups = level is SandboxLevel.SYSTEMD and not _can_use_holder(request)
    if not systemd_creates_cgroups:
        shared += _read_fragments(_CGROUP_CREATION)
    return variables + shared + body


def _build_probe() -> bytes:
    """Return the script that finds out which levels work on a node, by running a test job at each.

    It is probe.sh, after a shell function `level_NAME` for each level. Calling one defines that level's launcher.
    """
    # The test job has a memory limit of 256 MiB. Its key is a dummy.
    spec = Spec("true", needs=Needs(memory=1 << 28), sandbox=Sandbox(image="gridtui-probe"))
    request = StartRequest(AttemptKey(queue="00000000", id=JobId(1), attempt=1), spec)

    # To keep the script short, it has the shared fragments only once, in a function that each `level_NAME` calls.
    shared = _read_fragments(_COMMON + _CGROUP_CREATION)
    text = f"level_shared() {{\n{shared}}}\n"
    for level in SandboxLevel:
        variables, body = _build_parts(request, level)
        text += f"level_{level.word}() {{\n{variables}level_shared\n{body}}}\n"
    text += read_fragment("available.sh") + read_fragment("probe.sh")
    return text.encode()


def _build_parts(request: StartRequest, level: SandboxLevel) -> tuple[str, str]:
    """Return the variable assignments, and the functions that depend on the level or the job."""
    sandbox = request.spec.sandbox
    variables = compute_limits(request.spec.needs)
    variables["box_gpus"] = " ".join(map(str, request.gpus))
    variables["box_network"] = int(sandbox.network)

    body = _read_fragments(_list_optional_fragments(request, level))
    if level is SandboxLevel.BWRAP:
        body += _build_bwrap(sandbox.mounts)
    elif level is SandboxLevel.SYSTEMD:
        systemd_variables, functions = _build_systemd(request)
        variables |= systemd_variables
        body += functions
    elif level is SandboxLevel.CONTAINER:
        variables["box_image"] = sandbox.image
        body += _build_container(sandbox.mounts)
    else:
        body += read_fragment("plain.sh")

    assignments = [name + "=" + quote(str(value)) + "\n" for name, value in variables.items()]
    return "".join(assignments), body


def _list_optional_fragments(request: StartRequest, level: SandboxLevel) -> list[str]:
    """Return the fragments that only some launchers need. They go before the level's own fragment."""
    names = []
    if request.gpus:
        names.append("gpus.sh")
    if level in (SandboxLevel.BWRAP, SandboxLevel.SYSTEMD):
        names.append("users.sh")  # gives names to the users of root's jobs
    if level in (SandboxLevel.BWRAP, SandboxLevel.CONTAINER):
        names.append("own.sh")  # chooses the user of a job that root starts
    if request.spec.sandbox.mounts and level is not SandboxLevel.PLAIN:
        names.append("mounts.sh")
    if request.spec.needs.memory:
        names.append("memory.sh")
    return names


def _build_bwrap(mounts: Sequence[Mount]) -> str:
    """Return the functions of the level bwrap, for a job with these mounts."""
    checks = "".join(map(_format_mount_point_check, mounts))
    options = "".join(map(_format_bwrap_mount, mounts))
    path_tests = "".join(map(_format_target_test, mounts))
    # These replace the lines `: places`, `: mounts` and `: targets` in bwrap.sh.
    slots = {"places": checks, "mounts": options, "targets": path_tests}
    return _fill_slots(read_fragment("bwrap.sh"), slots)


def _can_use_holder(request: StartRequest) -> bool:
    """Whether the job can run in the holder. A service of its own costs 0.1 s of CPU, but can show more of the node."""
    sandbox = request.spec.sandbox
    return not (sandbox.mounts or sandbox.network or request.gpus)


def _build_systemd(request: StartRequest) -> tuple[_Variables, str]:
    """Return the further variables and the functions of the level systemd.

    A job runs in a service of its own (systemd.sh), or is started through the holder (held.sh). Both ways need
    service.sh. If the job can use the holder, it gets both, and either.sh chooses on the node.
    """
    # `box_stop` is the script that systemd runs after a job's own service. It records the exit status and the usage.
    variables: _Variables = {"box_stop": read_fragment("counts.sh") + read_fragment("stop.sh")}
    service = read_fragment("service.sh")
    mounts = "".join(map(_format_systemd_mount, request.spec.sandbox.mounts))
    own_service = _fill_slots(read_fragment("systemd.sh"), {"mounts": mounts})
    if not _can_use_holder(request):
        return variables, service + own_service

    holder = read_fragment("holder.sh")
    held = read_fragment("held.sh")
    variables["box_holder"] = holder
    # The hash gives each version of these scripts its own holder.
    variables["box_mark"] = hashlib.sha256((holder + held + service).encode()).hexdigest()[:8]
    either = _fill_slots(read_fragment("either.sh"), {"held": held, "systemd": own_service})
    return variables, service + either


def _build_container(mounts: Sequence[Mount]) -> str:
    """Return the functions of the level container, for a job with these mounts."""
    options = "".join(map(_format_container_mount, mounts))
    if mounts:  # SELinux must not relabel the node's own directories
        options += 'set -- "$@" --security-opt label=disable\n'
    return _fill_slots(read_fragment("container.sh"), {"mounts": options})


def compute_limits(needs: Needs) -> dict[str, str | int]:
    """Return the variables for limits.sh: CPUs in hundredths, memory in bytes, disk in KiB. 0 means unlimited."""
    return {
        "box_cpus": max(1, math.ceil(needs.cpus * 100)) if needs.cpus > 0 else 0,
        "box_memory": needs.memory,
        "box_tasks": BASE_TASKS + TASKS_PER_CPU * math.ceil(needs.cpus),
        "box_disk": math.ceil(needs.disk / 1024),
    }


def read_fragment(name: str) -> str:
    """Return a shell file of this directory, without comment lines and indentation."""
    return read_stripped_script(Path(__file__).with_name(name))


def _read_fragments(names: Sequence[str]) -> str:
    return "".join(map(read_fragment, names))


def _fill_slots(text: str, slots: Mapping[str, str]) -> str:
    """Replace each line `: NAME` in a fragment with the text `slots[NAME]`.

    This uses a single pass, because an inserted path could contain such a line.
    """
    names = "|".join(slots)
    return re.sub(rf"^: ({names})\n", lambda match: slots[match[1]], text, flags=re.MULTILINE)


def _get_mount_point(mount: Mount) -> str:
    return mount.inside or mount.path


def _format_source_check(mount: Mount) -> str:
    """Return the commands that refuse the job if it cannot use the node's directory.

    The directory must exist. If it is mounted at its own path, it may contain the job's directory. Then the job's user
    must be able to enter it, which `box_check_access` tests.
    """
    path = quote(mount.path)
    reason = quote(f"cannot mount {mount.path}: not found")
    commands = f"[ -e {path} ] || box_refuse {reason}\n"
    if _get_mount_point(mount) == mount.path:
        commands += f"box_check_access {path}\n"
    return commands


def _format_mount_point_check(mount: Mount) -> str:
    """Return the commands that refuse the job if bubblewrap cannot mount the directory at its place."""
    mount_point = _get_mount_point(mount)
    reason = quote(f"cannot create the mount point {mount_point}")
    return _format_source_check(mount) + f"box_can_mount {quote(mount_point)} || box_refuse {reason}\n"


def _format_target_test(mount: Mount) -> str:
    """Return the line of `box_is_mounted` (bwrap.sh) that succeeds for a path inside this mount."""
    prefix = quote(_get_mount_point(mount).rstrip("/") + "/")
    # $1 is the path. The slashes keep /data from matching /database.
    return f'box_begins_with "$1/" {prefix} && return\n'


def _format_bwrap_mount(mount: Mount) -> str:
    """Return the command that adds the mount to the options of bubblewrap."""
    option = "--bind" if mount.writable else "--ro-bind"
    paths = quote(mount.path, _get_mount_point(mount))
    return f'set -- "$@" {option} {paths}\n'


def _format_systemd_mount(mount: Mount) -> str:
    """Return the commands that check the mount, and add it to the options of systemd-run."""
    name = "BindPaths" if mount.writable else "BindReadOnlyPaths"
    source = _escape_for_systemd(mount.path)
    destination = _escape_for_systemd(_get_mount_point(mount))
    setting = quote(f"{name}={source}:{destination}")
    return _format_source_check(mount) + f'set -- "$@" -p {setting}\n'


def _escape_for_systemd(path: str) -> str:
    """Put a backslash before backslashes, whitespace, colons and quotes, which are special in systemd.exec(5)."""
    return re.sub(r"""([\\ \t:"'])""", r"\\\1", path)


def _format_container_mount(mount: Mount) -> str:
    """Return the commands that check the mount, and add it to the options of podman or docker."""
    # --mount takes CSV, whereas --volume cannot handle colons in paths.
    fields = ["type=bind", f"source={mount.path}", f"destination={_get_mount_point(mount)}"]
    if not mount.writable:
        fields.append("readonly")
    value = quote(",".join(map(_quote_for_csv, fields)))
    return _format_source_check(mount) + f'set -- "$@" --mount {value}\n'


def _quote_for_csv(field: str) -> str:
    """Quote a field that has a comma, a quote or a line break (RFC 4180)."""
    if set(field).isdisjoint(',"\n'):
        return field
    return '"' + field.replace('"', '""') + '"'


FIND_LIMITS = read_fragment("available.sh") + 'find_limits; echo "limits tree$available"; echo "unlimited $lacking"'
"""A script that changes nothing, and prints the limits that the probe is expected to find."""
PROBE = _build_probe()
"""The script that tests each level. Run it once per boot and store its output as the file `levels`."""
