"""The probe loop that runs on the node, as one line of POSIX shell.

It runs in dash, busybox sh, bash, ksh, mksh and yash, writes no file, and exits at the end of its input. A FAST block needs one process,
`sed`. The shell captures its output, so the block leaves in one write and usually in one SSH packet.

`sed` loads more slowly than `cat`, but it drops the `intr` line of /proc/stat (tens of kB on large machines) and most of /proc/meminfo, and
it buffers its output instead of waking the shell per file. On a busy two-core machine a block took 1.6 ms with `cat` and 1.5 ms with `sed`.
"""

from __future__ import annotations

import re
from collections.abc import Set as AbstractSet

from . import cgroup, filesystems
from .catalogue import PROBES
from .frame import Tier
from .probe import Probe

SEPARATOR = b"Linux\n"
"""Text of /proc/sys/kernel/ostype, read between two files of the fast section, so that an unreadable file is an empty piece."""

_OSTYPE = "/proc/sys/kernel/ostype"
_PATH = "/usr/sbin:/usr/bin:/sbin:/bin:/usr/local/sbin:/usr/local/bin:/run/current-system/sw/bin:/usr/lib/wsl/lib"

# Also drops virtual devices (see `devices`), of which container hosts and storage servers have thousands, and all but two of the 150 lines
# of ZFS's arcstats.
_READ = (
    "sed -e '/^intr/d;/^softirq/d;/^[ADHIKNPUVWZ].*kB$/d;/ loop[0-9]/d;/ ram[0-9]/d;/ dm-[0-9]/d;/^ *veth/d'"
    " -e '/^size /b' -e '/^c_min /b' -e '/^[a-z][a-z0-9_]*  *[34]    /d'"
)

# With lxcfs, CPUs and memory are the container's. Files that still describe the host do not fit them, and are taken out of $F.
# lxcfs always mounts /proc/loadavg, but passes the host's through unless it runs with --enable-loadavg. The number of tasks
# in the file shows which: a host has over 50 that the container cannot see, in kernel threads alone.
_SKIP_HOST_FILES = (
    f"{filesystems.READ_MOUNTS}; MF=$x; case $x in *' - fuse.lxcfs '*) "
    """x=$(printf '%s\\n' "$x" | grep -E '^([^ ]+ ){4}/proc/.* - fuse.lxcfs ');; *) x=;; esac; if [ "$x" ]; then """
    "set +f; set -- /proc/[0-9]*/task/*; set -f; c=$(cat /proc/loadavg); c=${c#*/}; r=; for i in $F; do case $i in "
    '*/loadavg) [ "${c%% *}" -le $(($# + 50)) ] || continue;; '
    '*/arcstats|*/pressure/*) case $x in *" $i "*) ;; *) continue;; esac;; '
    'esac; r="$r $i"; done; F=$r; set --; '
    # Without lxcfs, a container's values come from its cgroup: see `cgroup`.
    'elif [ "$C" ]; then V=1; r=; for i in $F; do case $i in */arcstats) continue;; '
    '*/pressure/*) i=$G/${i##*/}.pressure; [ -e "$i" ] || continue;; esac; r="$r $i"; done; F="$r $C"; fi'
)

FAST_FILES: tuple[str, ...] = tuple(path for probe in PROBES for path in probe.files)
"""The files of the fast section, in order."""


_UNREAD = 100
"""Bytes of the loop that dd leaves to `read`."""
FINDINGS = re.compile(r"KO=[\w.-]{0,64} KP=\d{0,11} KR=\d{0,11}", re.A)
"""The last section of a slow block. Each variable names a state in which `oom`, `packages` or `restarts` has searched and found nothing.

The search is not repeated while that state lasts. `check` hands the section to its next loop.
"""


def script(nonce: str, skip: AbstractSet[str] = frozenset(), findings: str = "") -> bytes:
    """Build the loop, which begins the channel's input. `skip` names probes to omit, such as one that hung. `findings`: see `FINDINGS`."""
    files = f" {_OSTYPE} ".join(path.replace("/proc/self/", "/proc/$$/") for path in FAST_FILES)
    wanted = [probe for probe in PROBES if probe.sections and probe.name not in skip]
    parts = [
        # The user's environment must not affect tool output, and only blocks may reach the channel.
        f"set -f; umask 077; LC_ALL=C; PATH={_PATH}:$PATH; IFS=' '; export LC_ALL PATH; unset CDPATH POSIXLY_CORRECT; exec 2>/dev/null",
        f"N={nonce}; S=; M=; L=; R=; U=; V=; W=; QD=$PWD; cd /",  # probes share these, and any of them may be skipped
        findings if FINDINGS.fullmatch(findings) else "KO= KP= KR=",
        "nl=$(printf '\\nx'); nl=${nl%x}",
        # `timeout` limits commands that can hang (systemctl, nvidia-smi). Old busybox has another syntax and runs them without a limit.
        "T=; if [ -x /usr/bin/timeout ] && [ ! /usr/bin/timeout -ef /bin/busybox ] || timeout -k 1 5 true; "
        'then T="timeout -k 1 5"; elif timeout 5 true; then T="timeout 5"; fi',
        f'F="{files}"',
        cgroup.SETUP,
        _SKIP_HOST_FILES,
        # bash writes line by line, and each write can become a packet, so join the lines (see `frame.NEWLINE_SUBSTITUTE`).
        """j() { :; }; P='%s\\n%s\\n%s\\n'; if [ "$BASH_VERSION" ]; then P='%s\\037%s\\037%s\\n'; u=$(printf '\\037'); """
        """j() { IFS=$nl; set -- $x; IFS=$u; x="$*"; IFS=' '; }; fi""",
        *(probe.setup for probe in wanted if probe.setup),
        f"while read -r n t; do {{ {_body(wanted)}; }} </dev/null; done",
    ]
    loop = "; ".join(parts)
    # `read` makes a system call for each byte, which costs more than all probes. dd makes one, and stops before the end of the line.
    start = f's=$(command -p dd bs={len(loop) - _UNREAD} count=1 2>/dev/null); IFS= read -r r; eval "$s$r"'
    return f"{start}\n{loop}\n".encode("ascii")


def _body(wanted: list[Probe]) -> str:
    first = "".join(f"{probe.fragment}; " for probe in wanted if probe.tier is Tier.FAST)
    gpu = "".join(f"{probe.fragment}; " for probe in wanted if probe.tier is Tier.GPU)
    slow = "".join(f"{probe.fragment}; " for probe in wanted if probe.tier is Tier.SLOW)
    return (
        "case $t in "
        # The common case: one process, one write.
        f"""fast) if [ "$S" ]; then x=$({_READ} $F); j; printf "$P" "@$N begin $n $t -" "$x" "@$N end $n"; continue; fi; d=-;; """
        # The header is sent before the slow probes run, because its delay bounds the error of the clock offset.
        "slow) d=$(date +%s.%N); case $d in *[!0-9.]*|*.|'') d=$(date +%s);; esac;; "
        "*) d=-;; esac; "
        f"""S=1; x=$({_READ} $F); echo "@$N begin $n $t ${{d:--}}"; printf '%s\\n' "$x"; """
        f"{first}"
        f"case $t in gpu|slow) {gpu or ':; '}esac; "
        f"""case $t in slow) {slow}echo "@$N findings${{nl}}KO=$KO KP=$KP KR=$KR";; esac; """
        'echo "@$N end $n"'
    )
