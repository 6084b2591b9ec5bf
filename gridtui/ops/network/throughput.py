"""Measure the throughput between two nodes. This file runs on the nodes, with any Python 3.

`receive ADDRESS PORT` runs on one of them, and prints bytes per second. `send ADDRESS PORT RATE` runs on the other.
"""

import socket
import sys
import time

SECONDS = 1.5
MAX_BYTES = 256 << 20
PATIENCE = 8.0
"""Seconds to wait for the other node."""
BLOCK_SIZE = 1 << 20


def receive(address: str, port: int) -> None:
    """Accept one connection, read from it for SECONDS, and print the bytes per second."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    with socket.socket(family) as server:
        server.settimeout(PATIENCE)
        server.bind((address, port))
        server.listen(1)
        peer, _ = server.accept()
        with peer:
            peer.settimeout(PATIENCE)
            buffer = bytearray(BLOCK_SIZE)
            total = 0
            began = time.monotonic()
            while time.monotonic() - began < SECONDS:
                size = peer.recv_into(buffer)
                if not size:
                    break
                total += size
            elapsed = time.monotonic() - began
            sys.stdout.write(str(round(total / elapsed)))


def connect(address: str, port: int) -> socket.socket:
    """Connect to the receiver, and wait for it if it is still starting."""
    began = time.monotonic()
    while True:
        try:
            return socket.create_connection((address, port), PATIENCE / 2)
        except ConnectionRefusedError:
            if time.monotonic() - began > PATIENCE:
                raise
            time.sleep(0.1)


def send(address: str, port: int, rate: int) -> None:
    """Send zeros to the receiver for SECONDS, at no more than `rate` bytes per second. 0 means no limit."""
    peer = connect(address, port)
    # With a limit, each block takes at most a twentieth of a second.
    limited_size = min(rate // 20, BLOCK_SIZE)  # 0 if there is no limit
    block_size = limited_size or BLOCK_SIZE
    block = bytes(block_size)

    total = 0
    began = time.monotonic()
    with peer:
        while total < MAX_BYTES and time.monotonic() - began < SECONDS:
            try:
                total += peer.send(block)
            except OSError:  # the receiver has seen enough
                return
            if rate:
                next_block_at = began + total / rate
                time.sleep(max(0.0, next_block_at - time.monotonic()))


if __name__ == "__main__":
    try:
        if sys.argv[1] == "send":
            send(sys.argv[2], int(sys.argv[3]), int(sys.argv[4]))
        else:
            receive(sys.argv[2], int(sys.argv[3]))
    except OSError as error:
        sys.exit(error.strerror or str(error))
