"""A web server whose paths choose how it behaves. It needs only Python, so it also runs on lab nodes.

python3 website.py PORT [FILE_WITH_KEY_AND_CERTIFICATES]
"""

import gzip
import socket
import ssl
import sys
import threading
import time
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import unquote

GZIP = {"Content-Encoding": "gzip"}
PAGES = {
    "": ({}, b"<p>Welcome</p>"),
    "gzip": (GZIP, gzip.compress(b"Welcome")),
    "damaged": (GZIP, b"Welcome"),
    "brotli": ({"Content-Encoding": "br"}, b"Welcome"),
    "latin": ({}, "Grüße".encode("latin-1")),
    "header": ({"Content-Type": "text/html; charset=koi8-r"}, "Привет".encode("koi8-r")),
    "meta": ({}, '<meta charset="shift_jis">こんにちは'.encode("shift_jis")),
    "wide": ({}, "<p>Welcome".encode("utf-16")),
    "nonsense": ({"Content-Type": "text/html; charset=rot13"}, b"Welcome"),
}


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        self.server.logins.append(self.headers["Authorization"])
        kind, _, argument = self.path[1:].partition("?")[0].partition("/")
        with suppress(OSError):
            self.answer(kind, unquote(argument))

    def answer(self, kind, argument):
        if kind == "status":
            self.reply(int(argument), reason=self.path)
        elif kind == "to":
            self.reply(302, {"Location": argument})
        elif kind == "loop":
            self.reply(302, {"Location": "/loop"})
        elif kind == "hang":
            self.server.closing.wait(120)
        elif kind == "together":
            self.server.barrier.wait(60)
            self.reply(200)
        elif kind == "echo":
            self.wfile.write(f"{self.path}\r\n\r\n".encode())
        elif kind == "bomb":
            self.reply(200, GZIP, gzip.compress(bytes(20 << 20)))
        elif kind == "endless":
            self.reply(200)
            self.repeat(b"x" * 65536, pause=0)
        elif kind == "drip":
            self.reply(200)
            self.repeat(b"x", pause=0.02)
        elif kind in ("cut", "stall"):
            self.reply(200, {"Content-Length": "50000"}, b"Welcome")
            if kind == "stall":
                self.server.closing.wait(120)
        elif kind == "hints":
            self.repeat(b"HTTP/1.1 103 Early Hints\r\nLink: " + b"x" * 50000 + b"\r\n\r\n", pause=0)
        else:
            self.reply(self.server.status, *PAGES[kind])

    def reply(self, status, headers=None, body=b"", reason=None):
        self.send_response(status, reason)
        for name, value in (headers or {}).items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    def repeat(self, data, pause):
        while not self.server.closing.is_set():
            self.wfile.write(data)
            time.sleep(pause)

    def log_message(self, *_):
        pass


class Website(ThreadingHTTPServer):
    request_queue_size = 256

    def __init__(self, certificate=None, host="127.0.0.1", port=0):
        self.address_family = socket.AF_INET6 if ":" in host else socket.AF_INET
        super().__init__((host, port), Handler)
        self.status = 200
        self.logins = []
        self.closing = threading.Event()
        self.barrier = threading.Barrier(100)
        """`/together` answers only when this many requests are waiting."""
        self.port = self.server_address[1]
        authority = f"[{host}]:{self.port}" if ":" in host else f"{host}:{self.port}"
        self.url = f"https://{authority}" if certificate else f"http://{authority}"
        if certificate:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(certificate)
            self.socket = context.wrap_socket(self.socket, server_side=True, do_handshake_on_connect=False)

    def server_bind(self):
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        self.socket.bind(self.server_address)  # the base class would also ask a name server
        self.server_address = self.socket.getsockname()

    def handle_error(self, *_):
        pass  # clients reject certificates

    def __enter__(self):
        threading.Thread(target=self.serve_forever, args=(0.01,), daemon=True).start()
        return self

    def __exit__(self, *_):
        self.closing.set()
        self.barrier.abort()
        self.shutdown()
        self.server_close()


if __name__ == "__main__":
    port, *certificate = sys.argv[1:]
    Website(*certificate, host="0.0.0.0", port=int(port)).serve_forever()
