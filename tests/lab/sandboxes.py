"""Run sandbox launchers on lab nodes with a minimal keeper.

The keeper uses only the interface in `gridtui.jobs.sandbox.script`.
"""

from __future__ import annotations

import io
import json
import tarfile
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from gridtui.jobs import sandbox
from gridtui.jobs.model import AttemptKey, JobId, Needs, Sandbox, SandboxLevel, Spec, StartRequest

from .docker import docker
from .lab import Lab

IMAGE = "gridtui-lab-jobs"
NEEDS = Needs()
BOX = Sandbox(image=IMAGE)
ATTACKS = (Path(__file__).with_name("attacks.py")).read_bytes()
SPOOL = ".local/state/gridtui/jobs/spool"

KEEPER = (Path(__file__).parents[1] / "jobs" / "sandbox" / "keeper.sh").read_text()

# An image with the node's Python, shell and libraries, and a volume, which podman retains by default.
MAKE_IMAGE = r"""
set -e
cd
umask 022
! podman image exists IMAGE || exit 0
folder=$(mktemp -d)
chmod 755 "$folder"
mkdir -p "$folder/usr/bin" "$folder/usr/lib" "$folder/etc" "$folder/run"
ln -s usr/bin "$folder/bin"
cp -L /bin/sh "$folder/usr/bin/sh"
cp -L /usr/bin/python3 "$folder/usr/bin/python3"
cp -r /usr/lib/python3.11 "$folder/usr/lib/"
rm -rf "$folder"/usr/lib/python3.11/test "$folder"/usr/lib/python3.11/lib2to3
cp -p /usr/local/bin/lab-id "$folder/usr/bin/lab-id"
for program in /bin/sh /usr/bin/python3 /usr/bin/id /usr/lib/python3.11/lib-dynload/_ctypes*.so; do
    for library in $(ldd "$program" | grep -o '/[^ ]*'); do
        mkdir -p "$folder${library%/*}"
        cp -L "$library" "$folder$library"
    done
done
tar -C "$folder" -c . | podman import --change 'VOLUME /lab-volume' - IMAGE >/dev/null 2>&1
rm -rf "$folder"
""".replace("IMAGE", IMAGE)


@dataclass(frozen=True, slots=True)
class JobResult:
    exit: int
    began: bool
    oom: bool
    refused: str
    cpu: float | None
    memory: int | None
    out: str

    @property
    def answer(self) -> Any:
        """The JSON that the job printed."""
        return json.loads(self.out.splitlines()[0])


class Place:
    """A node and a login there."""

    def __init__(self, lab: Lab, node: str, user: str) -> None:
        self.lab = lab
        self.node = node
        self.user = user
        self.home = "/root" if user == "root" else f"/home/{user}"
        self.spool = f"{self.home}/{SPOOL}"
        self.offered = sandbox.SandboxCapabilities()
        self._count = 0

    def sh(self, command: str, *, user: str = "root") -> str:
        return self.lab.run(self.node, ["sh", "-c", command], user=user, timeout=120).stdout

    def login(self, command: str) -> str:
        """Run through sshd, so that the command inherits a real login environment."""
        return self.lab.ssh(self.node, command, user=self.user, timeout=120)

    def put(self, folder: str, files: Mapping[str, bytes]) -> None:
        """Create a directory with files owned by the login."""
        buffer = io.BytesIO()
        with tarfile.open(fileobj=buffer, mode="w") as tar:
            for name, content in files.items():
                info = tarfile.TarInfo(name)
                info.size = len(content)
                info.mode = 0o600
                tar.addfile(info, io.BytesIO(content))
        container = self.lab.node(self.node).container
        docker("exec", f"--user={self.user}", container, "mkdir", "-p", "-m", "700", folder)
        unpack = ("tar", "-x", "--no-same-owner", "-C", folder)
        docker("exec", "-i", f"--user={self.user}", container, *unpack, stdin=buffer.getvalue())

    def probe(self) -> str:
        """Run the probe and store its output where launchers read it."""
        self.put(f"{self.home}/lab", {"probe": sandbox.PROBE})
        output = self.login(f"sh {self.home}/lab/probe 2>{self.home}/lab/probe.err | tee {self.home}/{SPOOL}/../levels")
        self.offered = sandbox.parse_capabilities(output)
        return output

    def run(
        self,
        level: SandboxLevel,
        what: str,
        *,
        needs: Needs = NEEDS,
        box: Sandbox = BOX,
        driver: str = "",
        gpus: tuple[int, ...] = (),
        facts: Mapping[str, Any] | None = None,
        command: str = "",
    ) -> JobResult:
        """Run attacks.py, or `command`, as a job. The keeper runs the script `driver` meanwhile."""
        self._count += 1
        request = StartRequest(
            AttemptKey("0abcdef0", JobId(self._count), 1),
            Spec("true", needs=needs, sandbox=box),
            level=level,
            gpus=gpus,
        )
        job = f"{self.spool}/{request.key}"
        words = f"'{json.dumps(facts)}'" if facts else f"lab-{self._count}"
        text = command or f'exec python3 "$HOMEWORK/attacks.py" {what} {words}'
        files = {
            "work/attacks.py": ATTACKS,
            "cmd": f"HOMEWORK={job}/work\n{text}\n".encode(),
            "launcher": sandbox.build_launcher(request, level).encode(),
            "driver": driver.encode(),
            "keeper": KEEPER.encode(),
            "report": b"",
        }
        self.put(job, files)
        output, _, out = self.login(f"sh {job}/keeper {job} gridtui-{request.key}").partition("out\n")
        fields = {name: rest for name, _, rest in (line.partition(" ") for line in output.splitlines())}
        flags = fields["said"].split()
        self.last = job
        return JobResult(
            exit=int(fields["exit"]),
            began="began" in flags,
            oom="oom" in flags,
            refused=fields.get("refused", ""),
            cpu=float(fields["cpu"]) if "cpu" in fields else None,
            memory=int(fields["memory"]) if "memory" in fields else None,
            out=out,
        )
