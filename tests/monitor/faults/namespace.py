"""A private network namespace with lost pings, a rejecting router and a link that can be disconnected."""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import signal
import subprocess
import threading
from collections.abc import Callable, Coroutine, Iterator, Sequence
from pathlib import Path
from typing import Any

_NEWNET = 0x40000000  # CLONE_NEWNET, <linux/sched.h>


class Namespace:
    """A thread in a network namespace of its own. `run` runs a coroutine in it; all is gone when the thread ends."""

    def ip(self, *args: str) -> None:
        subprocess.run(["ip", *args], check=True, capture_output=True, timeout=10)

    def plug_in(self) -> None:
        """Bring up the link to the router, with its routes."""
        self.ip("link", "set", "here", "up")
        self.ip("address", "replace", "fd18::2/64", "dev", "here", "nodad")  # lost when the link goes down
        self.ip("route", "replace", "198.18.0.0/16", "via", "198.18.0.1")
        self.ip("route", "replace", "fd18::/16", "via", "fd18::1")

    def pull_out(self) -> None:
        self.ip("link", "set", "here", "down")

    def run_there(self, inside: Sequence[str], *args: str) -> None:
        """Run a command on the router."""
        subprocess.run([*inside, *args], check=True, capture_output=True, timeout=10)

    def sysctl(self, name: str, value: str) -> None:
        Path("/proc/sys/net", *name.split(".")).write_text(value)  # of the calling thread's namespace

    def drop_capabilities(self) -> None:
        """Affects only this thread, see capset(2)."""
        libc = ctypes.CDLL(None, use_errno=True)
        header = (ctypes.c_uint32 * 2)(0x20080522, 0)
        nothing = (ctypes.c_uint32 * 6)()
        if libc.capset(header, nothing):
            raise OSError(ctypes.get_errno(), "capset")

    @contextlib.contextmanager
    def router(self) -> Iterator[Sequence[str]]:
        """Run a router at 198.18.0.1 (fd18::1), and yield the prefix for commands on it.

        It rejects 198.18.1.0/24 and fd18:1::/64, drops 198.18.2.0/24 and fd18:2::/64, and answers for 198.18.128.0/24.
        """
        with subprocess.Popen(
            ["unshare", "--net", "sh", "-c", "echo; exec sleep 300"], stdout=subprocess.PIPE
        ) as other:
            try:
                assert other.stdout is not None
                other.stdout.readline()
                self.ip("link", "add", "here", "type", "veth", "peer", "name", "there", "netns", str(other.pid))
                self.ip("address", "add", "198.18.0.2/24", "dev", "here")
                script = """
                    set -e
                    ip address add 198.18.0.1/24 dev there
                    ip address add fd18::1/64 dev there nodad
                    ip link set there up
                    ip link set lo up
                    echo 1 >/proc/sys/net/ipv4/ip_forward
                    echo 1 >/proc/sys/net/ipv6/conf/all/forwarding
                    echo 0 >/proc/sys/net/ipv4/icmp_ratelimit
                    echo 0 >/proc/sys/net/ipv6/icmp/ratelimit
                    ip route add unreachable 198.18.1.0/24
                    ip route add unreachable fd18:1::/64
                    ip route add blackhole 198.18.2.0/24
                    ip route add blackhole fd18:2::/64
                    ip route add local 198.18.128.0/24 dev lo
                """
                inside = ["nsenter", "--net", f"--target={other.pid}"]
                subprocess.run([*inside, "sh", "-c", script], check=True, capture_output=True, timeout=10)
                self.plug_in()
                yield inside
            finally:
                other.send_signal(signal.SIGKILL)

    def run[T](self, work: Callable[[Namespace], Coroutine[Any, Any, T]]) -> T:
        result: list[T] = []
        failure: list[BaseException] = []

        def body() -> None:
            try:
                if ctypes.CDLL(None, use_errno=True).unshare(_NEWNET):
                    raise OSError(ctypes.get_errno(), "unshare")
                self.ip("link", "set", "lo", "up")
                result.append(asyncio.run(work(self)))
            except BaseException as error:  # re-raised in the test's own thread
                failure.append(error)

        thread = threading.Thread(target=body)
        thread.start()
        thread.join()
        if failure:
            raise failure[0]
        return result[0]
