"""A crash and a reboot of a node with boot ids of its own. Debian 13 has wtmpdb in place of wtmp."""

import asyncio
import time

import pytest

from .test_shutdown import read_all_after

pytestmark = pytest.mark.timeout(900)


@pytest.mark.parametrize("kernel_lab", [13], indirect=True)
async def test_wtmpdb_and_the_journal_count_unseen_boots(kernel_lab):
    lab = kernel_lab
    install = "apt-get update; apt-get install -y wtmpdb; systemctl start wtmpdb-update-boot; journalctl --sync; sync"
    lab.run("node1", ["sh", "-ec", install], timeout=400)
    seen_times = []
    for steps in ([lab.stop, lab.start], [lab.restart]):
        seen_times.append(time.time())
        await asyncio.sleep(5)  # real firmware takes at least that long
        for step in steps:
            await asyncio.to_thread(step, "node1")

    for script, sudo in [("true", False), ("rm -f wtmp.db /var/lib/wtmpdb/wtmp.db", True)]:
        answers = [await read_all_after(lab, script, sudo, seen_at) for seen_at in seen_times]
        assert answers == [(False, 2), (True, 1)]
