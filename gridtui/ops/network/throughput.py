"""Runs on nodes, with any Python 3: `receive ADDRESS PORT` prints bytes per second; `send ADDRESS PORT RATE` sends zeros."""

import socket
import sys
import time

SECONDS = 1.5
MAX_BYTES = 256 << 20
PATIENCE = 8.0


def receive(address: str, port: int) -> None:
    with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET) as server:
        server.settimeout(PATIENCE)
        server.bind((address, port))
        server.listen(1)
        with server.accept()[0] as peer:
            peer.settimeout(PATIENCE)
            buffer = bytearray(1 << 20)
            total = 0
            began = time.monotonic()
            while time.monotonic() - began < SECONDS:
                size = peer.recv_into(buffer)
                if not size:
                    break
                total += size
            sys.stdout.write(str(round(total / (time.monotonic() - began))))


def send(address: str, port: int, rate: int) -> None:
    began = time.monotonic()
    while True:
        try:
            peer = socket.create_connection((address, port), PATIENCE / 2)
            break
        except ConnectionRefusedError:  # the receiver is still starting
            if time.monotonic() - began > PATIENCE:
                raise
            time.sleep(0.1)
    block = bytes(min(rate // 20 or 1 << 20, 1 << 20))
    total = 0
    began = time.monotonic()
    with peer:
        while total < MAX_BYTES and time.monotonic() - began < SECONDS:
            try:
                total += peer.send(block)
            except OSError:  # the receiver has seen enough
                return
            if rate:
                time.sleep(max(0.0, began + total / rate - time.monotonic()))


if __name__ == "__main__":
    try:
        if sys.argv[1] == "send":
            send(sys.argv[2], int(sys.argv[3]), int(sys.argv[4]))
        else:
            receive(sys.argv[2], int(sys.argv[3]))
    except OSError as error:
        sys.exit(error.strerror or str(error))
