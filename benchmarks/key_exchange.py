"""The cost of the post-quantum key exchange: `python -m benchmarks.key_exchange`.

Needs OpenSSH 9.9 or later on PATH.
"""

from __future__ import annotations

import asyncio
import statistics
import tempfile
import time
from collections import defaultdict
from pathlib import Path

from benchmarks import peers
from gridtui.ssh import Pool
from tests.ssh.openssh import Sshd

LOGINS = 100
EXCHANGES = ("curve25519-sha256", "mlkem768x25519-sha256")


async def main() -> None:
    if EXCHANGES[1] not in peers.list_ssh_options()[0]:
        print(f"not measured: this OpenSSH or cryptography lacks {EXCHANGES[1]}")
        return
    costs = defaultdict(list)
    with tempfile.TemporaryDirectory() as folder, Sshd(Path(folder)) as sshd:
        async with Pool(sshd.settings()) as pool:
            for number in range(LOGINS):
                for name in EXCHANGES:
                    began = time.process_time()
                    await pool.connect(sshd.node(f"{name}{number}", ssh_options={"kexalgorithms": name}))
                    costs[name].append(time.process_time() - began)
    for name, seconds in costs.items():
        print(f"{name}: {statistics.median(seconds) * 1000:.2f} ms of controller CPU per login")


if __name__ == "__main__":
    asyncio.run(main())
