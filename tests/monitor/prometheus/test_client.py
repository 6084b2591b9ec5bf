"""URLs, credentials, TLS, and servers that are not a healthy Prometheus."""

from __future__ import annotations

import gzip
import ssl
import subprocess
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest

from gridtui.cli.base import CliContext
from gridtui.errors import SettingsError, UsageError
from gridtui.monitor.prometheus import PrometheusError, client
from gridtui.monitor.prometheus.promql import QueryBuilder
from gridtui.settings import PrometheusSettings

HEAD = b"HTTP/1.0 200 OK\r\n\r\n"
RESULT = HEAD + b'{"status":"success","data":{"result":[{"metric":{},"value":[1,"2"]}]}%s}'


@contextmanager
def serve(reply: bytes, tls: ssl.SSLContext | None = None, endless: bool = False) -> Iterator[tuple[str, list[str]]]:
    """Yield the address, and the path and authorization of each request."""
    requests = []

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            requests.append(f"{self.path} {self.headers['Authorization']}")
            self.rfile.read(int(self.headers["Content-Length"]))
            with suppress(OSError):
                self.wfile.write(reply)
                while endless:
                    self.wfile.write(b" ")
                    time.sleep(0.01)

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        if tls:
            server.socket = tls.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            yield f"127.0.0.1:{server.server_port}", requests
        finally:
            server.shutdown()


def query(url: str, credentials: str = "", ca_file: str = "", timeout: float = 60) -> list[float]:
    found: list[float] = []
    settings = PrometheusSettings(credentials_file=credentials, ca_file=ca_file)
    client.PrometheusClient(f"prometheus={url}", settings).query("up", 1, lambda _, value: found.append(value), timeout)
    return found


@pytest.mark.parametrize(
    ("text", "url"),
    [
        ("prom", "http://prom:9090"),
        ("prom:443/a/", "https://prom:443/a"),
        ("[::1]:80", "http://[::1]:80"),
        ("HTTPS://Prom/a/graph?g0.expr=up@1#x", "https://prom/a"),
        ("http://prom:9090/api/v1/query", "http://prom:9090"),
    ],
)
def test_url_spellings(text: str, url: str) -> None:
    assert client.parse_source(f"prometheus={text}") == url


@pytest.mark.parametrize("text", ["", "file:///etc", "a:b", "a b", "[::1", "http://u:secret@a", "u:secret#@a", "a..b"])
def test_invalid_urls(text: str) -> None:
    with pytest.raises(UsageError, match="invalid source") as caught:
        client.parse_source(f"prometheus={text}")
    assert "secret" not in str(caught.value)


@pytest.mark.parametrize(("selector", "label"), [("job=node", "a"), ('a="b"} or up{c="d"', "a"), ("", "a) (up")])
def test_settings_cannot_add_promql(selector: str, label: str) -> None:
    with pytest.raises(SettingsError, match="invalid prometheus"):
        QueryBuilder(PrometheusSettings(selector, label))


@pytest.mark.parametrize(
    ("reply", "error"),
    [
        (HEAD + b"<!doctype html>", "a web page"),
        (HEAD + b"[]", "not a query result"),
        (RESULT[:-9], "not a query result"),
        (RESULT.replace(b"{}", b'{"a":1}') % b"", "not a query result"),
        (RESULT % b',"warnings":["store down"]', "partial reply: store down"),
        (RESULT % b',"isPartial":true', "partial reply"),
        (b"HTTP/1.0 401 Unauthorized\r\n\r\n", "credentials_file"),
        (b'HTTP/1.0 422 X\r\n\r\n{"error":"too\\u001bmany"}', "too·many"),
        (b"HTTP/1.0 307 X\r\nLocation: /login\r\n\r\n", "redirected to /login"),
        (b"SSH-2.0-OpenSSH\r\n", "invalid HTTP"),
        (b"HTTP/1.0 200 OK\r\nContent-Encoding: gzip\r\n\r\n" + gzip.compress(b" " * 9999, mtime=0), "exceeds"),
    ],
)
def test_bad_replies(reply: bytes, error: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client, "MAX_REPLY", 1000)
    with serve(reply) as (address, requests), pytest.raises(PrometheusError, match=error):
        query(address)
    assert len(requests) == 1


def test_a_trickling_reply_times_out() -> None:
    with serve(HEAD, endless=True) as (address, _), pytest.raises(PrometheusError, match="no reply within"):
        query(address, timeout=0.2)


def test_https_and_credentials(tmp_path: Path) -> None:
    key, certificate, secret = (str(tmp_path / name) for name in ("key", "certificate", "secret"))
    options = "req -x509 -newkey ed25519 -nodes -subj /CN=test -addext subjectAltName=IP:127.0.0.1"
    subprocess.run(["openssl", *options.split(), "-keyout", key, "-out", certificate], check=True, capture_output=True)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(certificate, key)
    with serve(RESULT % b',"warnings":["PromQL info: not a counter"]', tls) as (address, requests):
        for text in ("token\n", "a:b\n"):
            Path(secret).write_text(text)
            assert query(f"{address}/p", secret, certificate) == [2]
        with pytest.raises(PrometheusError, match="invalid certificate"):
            query(address, secret)
    assert requests == ["/p/api/v1/query Bearer token", "/p/api/v1/query Basic YTpi"]


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
@pytest.mark.parametrize(("text", "header"), [("t", "Bearer t"), ("a:b", "Basic YTpi"), ("Bearer a:b", "Bearer a:b")])
def test_credentials_from_windows(tmp_path: Path, encoding: str, text: str, header: str) -> None:
    (tmp_path / "secret").write_text(f"{text}\r\n", encoding)
    with serve(RESULT % b"") as (address, requests):
        query(f"http://{address}", str(tmp_path / "secret"))
    assert requests == [f"/api/v1/query {header}"]


@pytest.mark.parametrize(("url", "file"), [("https://a/graph", "secret"), ("https://b", ""), ("http://a", "")])
def test_credentials_stay_with_the_configured_server(tmp_path: Path, url: str, file: str) -> None:
    config = tmp_path / "config.toml"
    config.write_text('monitor.source = "prometheus=https://a"\nprometheus.credentials_file = "secret"')
    assert CliContext(config=config, monitor_source=f"prometheus={url}").settings().prometheus.credentials_file == file
