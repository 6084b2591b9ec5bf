"""Real HTTP and SMTP servers on loopback that collect notifications."""

import email
import email.policy
import json
import socket
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from aiosmtpd.controller import Controller


class HttpReceiver:
    """Collects Apprise's JSON messages in `messages`, and the paths of heartbeats in `pings`."""

    def __init__(self):
        self.messages = []
        self.pings = []
        self.status = 200
        self.delay = 0
        self.reject = None
        receiver = self

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self):
                message = json.loads(self.rfile.read(int(self.headers["Content-Length"]))) | {"path": self.path}
                status = 400 if receiver.reject and receiver.reject in message["message"] else receiver.status
                if status == 200:
                    receiver.messages.append(message)
                time.sleep(receiver.delay)
                self.send_response(status)
                self.end_headers()

            def do_GET(self):
                receiver.login = self.headers["Authorization"]
                receiver.pings.append(self.path)
                self.send_response(200)
                self.end_headers()

            def log_message(self, *_):
                pass

        self._server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self.address = f"127.0.0.1:{self._server.server_port}"
        self.url = f"json://{self.address}/s3cret-token"
        self.heartbeats = "".join(f"{tag}=http://{self.address}/{tag}\n" for tag in ("start", "success", "failure"))

    @property
    def titles(self):
        return [message["title"] for message in self.messages]

    def __enter__(self):
        threading.Thread(target=self._server.serve_forever, args=(0.02,), daemon=True).start()
        return self

    def __exit__(self, *_):
        self._server.shutdown()
        self._server.server_close()


class SmtpReceiver:
    """Has its `url` at once, but listens only within the context."""

    def __init__(self):
        self.mails = []
        self.reply = "250 OK"
        with socket.create_server(("127.0.0.1", 0)) as free:
            self._port = free.getsockname()[1]
        self.url = f"mailto://127.0.0.1:{self._port}?from=grid@example.org&to=admin@example.org"

    async def handle_DATA(self, _server, _session, envelope):  # noqa: N802
        if self.reply.startswith("250"):
            self.mails.append(email.message_from_bytes(envelope.content, policy=email.policy.default))
        return self.reply

    def __enter__(self):
        self._controller = Controller(self, "127.0.0.1", self._port, server_hostname="localhost", ready_timeout=30)
        self._controller.start()
        return self

    def __exit__(self, *_):
        self._controller.stop()
