"""Files in memory behind the real `NodeFiles`."""

from __future__ import annotations

from functools import cached_property

from gridtui.exec import Task
from gridtui.ops.files.access import NodeFiles
from gridtui.sim.file_tree import HOME, answer_request

CONFIG = f"{HOME}/app.conf"
SECRET = "/etc/shadow"


class FakeFiles(NodeFiles):
    """Names and contents include the names of the nodes, so they are hostile in a hostile fleet."""

    @cached_property
    def trees(self) -> dict[str, dict[str, bytes]]:
        names = list(self._access.nodes)[:26]
        common = {f"{HOME}/host-{name.replace('/', '').replace(chr(0), '')}": name.encode() for name in names}
        common |= {f"{HOME}/logs/app.log": b"started\n", SECRET: b"root:*\n"}
        peers = "".join(f"peer = {name}\n" for name in names).replace("\0", "")  # NUL means binary
        configs = [{CONFIG: f"workers = {count}\n{peers}".encode()} for count in (4, 4, 4, 8, 4, 4)]
        return {name: common | [*configs, {}][at % 7] for at, name in enumerate(self._access.nodes)}

    def answer(self, node: str, request: list[str], task: Task) -> bytes:
        if request[1] == SECRET and not task.sudo:
            return b"error\0denied\0"
        return answer_request(self.trees[node], request, task.stdin)
