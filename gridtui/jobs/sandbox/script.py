"""Assemble the launcher: the POSIX sh functions that a keeper sources to run one attempt at one sandbox level.

The keeper sets `job`, `work`, `unit`, `uid`, `levels` (the file with the probe's output) and, once known, `pid`. The launcher defines:

    launch              become the job; called in a subshell, whose exit status is the job's
    began               succeed if the job's own command was started
    signal NAME         signal the job's processes, but not those of the sandbox
    freeze, thaw
    weight low|normal   fail if `low` cannot help other users; without a cgroup, only root can return to normal
    usage               print `cpu SECONDS`, `throttled SECONDS` and `memory BYTES` if known; call it in the shell that waited for `launch`
    oom                 succeed after an OOM kill; call it after `usage`
    sweep               remove all processes, cgroups, units and containers; idempotent, and callable from any process.
                        Fails if processes remain

All other names start with `box_`. It creates `began`, `refused`, `times`, `box`, `box.*` and `tmp/` in the attempt directory, and works in dash,
bash, busybox and mksh with any IFS and glob setting.
"""

from __future__ import annotations

import hashlib
import math
import re
from collections.abc import Mapping
from functools import cache
from pathlib import Path

from ..._base.compat import renamed_keywords
from ...ssh import quote
from ..model import AttemptKey, JobId, Mount, Needs, Sandbox, SandboxLevel, Spec, StartRequest

BASE_TASKS, TASKS_PER_CPU = 512, 256
"""Limit on processes and threads: enough for several threads per core, too few for a fork bomb to do harm."""


@renamed_keywords(order="request")
def build_launcher(request: StartRequest, level: SandboxLevel) -> str:
    """Return the launcher. It is smaller than 27 kB unless there are many mounts."""
    variables, body = _build_parts(request, level)
    return variables + _read_common() + body


def _build_probe() -> bytes:
    spec = Spec("true", needs=Needs(memory=1 << 28), sandbox=Sandbox(image="gridtui-probe"))
    request = StartRequest(AttemptKey("00000000", JobId(1), 1), spec)
    functions = [f"level_shared() {{\n{_read_common()}}}\n"]
    for level in SandboxLevel:
        variables, body = _build_parts(request, level)
        functions.append(f"level_{level.word}() {{\n{variables}level_shared\n{body}}}\n")
    return ("".join(functions) + read_fragment("available.sh") + read_fragment("probe.sh")).encode()


def _build_parts(request: StartRequest, level: SandboxLevel) -> tuple[str, str]:
    """Return the variable assignments and the level's own functions."""
    sandbox = request.spec.sandbox
    variables = compute_limits(request.spec.needs)
    variables |= {"box_gpus": " ".join(map(str, request.gpus)), "box_network": int(sandbox.network)}
    body = read_fragment(f"{level.word}.sh")
    if level is SandboxLevel.BWRAP:
        places = "".join(map(_check_mount_point, sandbox.mounts))
        targets = "".join(
            f"case $1/ in {quote((mount.inside or mount.path).rstrip('/') + '/')}*) return ;; esac\n"
            for mount in sandbox.mounts
        )
        mounts = "".join(map(_format_bwrap_mount, sandbox.mounts))
        body = _fill_slots(body, {"places": places, "mounts": mounts, "targets": targets})
    elif level is SandboxLevel.SYSTEMD:
        service = read_fragment("service.sh")
        variables["box_stop"] = read_fragment("counts.sh") + read_fragment("stop.sh")
        body = _fill_slots(body, {"mounts": "".join(map(_format_systemd_mount, sandbox.mounts))})
        if not (sandbox.mounts or sandbox.network or request.gpus):
            # A service per job costs 0.1 s of CPU, so these jobs share one, the holder. The hash gives each version its own.
            holder = read_fragment("holder.sh")
            held = read_fragment("held.sh")
            version = hashlib.sha256((holder + held + service).encode()).hexdigest()[:8]
            variables |= {"box_holder": holder, "box_mark": version}
            body = f'if box_find holder "$levels"; then\n{held}else\n{body}fi\n'
        body = service + body
    elif level is SandboxLevel.CONTAINER:
        variables["box_image"] = sandbox.image
        mounts = "".join(map(_format_container_mount, sandbox.mounts))
        if mounts:  # SELinux must not relabel the node's own directories
            mounts += 'set -- "$@" --security-opt label=disable\n'
        body = _fill_slots(body, {"mounts": mounts})
    if request.spec.needs.memory:
        body = read_fragment("memory.sh") + body
    if level in (SandboxLevel.BWRAP, SandboxLevel.SYSTEMD):
        body = read_fragment("users.sh") + body
    if request.gpus:
        body = read_fragment("gpus.sh") + body
    return "".join(f"{name}={quote(str(value))}\n" for name, value in variables.items()), body


def compute_limits(needs: Needs) -> dict[str, str | int]:
    """Return the variables for limits.sh: CPUs in hundredths, memory in bytes, disk in KiB. 0 means unlimited."""
    return {
        "box_cpus": max(1, math.ceil(needs.cpus * 100)) if needs.cpus > 0 else 0,
        "box_memory": needs.memory,
        "box_tasks": BASE_TASKS + TASKS_PER_CPU * math.ceil(needs.cpus),
        "box_disk": math.ceil(needs.disk / 1024),
    }


@cache
def read_fragment(name: str) -> str:
    """Return a shell file without comments and indentation. Its here-documents and strings must not depend on either."""
    lines = (line.strip() for line in Path(__file__).with_name(name).read_text(encoding="utf-8").splitlines())
    return "".join(f"{line}\n" for line in lines if line and not line.startswith("#"))


def _read_common() -> str:
    return "".join(map(read_fragment, ("common.sh", "counts.sh", "cgroup.sh", "limits.sh")))


def _fill_slots(text: str, slots: Mapping[str, str]) -> str:
    """Replace each line `: NAME`. Uses a single pass, because an inserted path could contain such a line."""
    return re.sub(rf"^: ({'|'.join(slots)})\n", lambda match: slots[match[1]], text, flags=re.MULTILINE)


def _check_source(mount: Mount) -> str:
    exists = f"[ -e {quote(mount.path)} ] || box_refuse {quote(f'cannot mount {mount.path}: not found')}\n"
    return exists + f"box_check {quote(mount.path)}\n" * (mount.inside in ("", mount.path))


def _check_mount_point(mount: Mount) -> str:
    inside = mount.inside or mount.path
    reason = f"cannot create the mount point {inside}"
    return f"{_check_source(mount)}box_place {quote(inside)} || box_refuse {quote(reason)}\n"


def _format_bwrap_mount(mount: Mount) -> str:
    option = "--bind" if mount.writable else "--ro-bind"
    return f'set -- "$@" {option} {quote(mount.path, mount.inside or mount.path)}\n'


def _format_systemd_mount(mount: Mount) -> str:
    option = "BindPaths" if mount.writable else "BindReadOnlyPaths"
    # Backslashes, whitespace, colons and quotes are special in path lists (systemd.exec(5)).
    paths = ":".join(re.sub(r"""([\\ \t:"'])""", r"\\\1", path) for path in (mount.path, mount.inside or mount.path))
    return f'{_check_source(mount)}set -- "$@" -p {quote(f"{option}={paths}")}\n'


def _format_container_mount(mount: Mount) -> str:
    # --mount takes CSV (RFC 4180), whereas --volume cannot handle colons in paths.
    fields = ["type=bind", f"source={mount.path}", f"destination={mount.inside or mount.path}"]
    if not mount.writable:
        fields.append("readonly")
    line = ",".join('"' + field.replace('"', '""') + '"' if set(field) & set(',"\n') else field for field in fields)
    return f'{_check_source(mount)}set -- "$@" --mount {quote(line)}\n'


FIND_LIMITS = read_fragment("available.sh") + 'find_limits; echo "limits tree$available"; echo "unlimited $lacking"'
"""A script that changes nothing, and prints the limits that the probe is expected to find."""
PROBE = _build_probe()
"""The script that tests each level. Run it once per boot and store its output as the file `levels`."""
