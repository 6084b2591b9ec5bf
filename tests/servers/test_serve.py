"""`gridtui serve`, with an HTTP client and with headless Chromium."""

from __future__ import annotations

import contextlib
import os
import re
import signal
import socket
from collections.abc import Iterator
from pathlib import Path

import aiohttp
import pytest
from selenium.webdriver import ActionChains, Chrome, ChromeOptions, ChromeService

from gridtui.servers.browser.server import MAX_SESSIONS, BrowserServer
from tests.programs import need
from tests.waiting import until

from .. import leftovers
from ..program import Program

pytestmark = [pytest.mark.slow, pytest.mark.timeout(240)]

INVENTORY = "alpha ansible_connection=local\nbravo ansible_connection=local\n"
FLAGS = (
    *("--headless", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-background-networking"),
    *("--disable-component-update", "--disable-sync"),
)
# The terminal draws on a canvas, and the page keeps no reference to it.
EXPOSE_TERMINAL = """Object.defineProperty(Object.prototype, "websocket_url", {set(value) {
    window.client = Object.defineProperty(this, "websocket_url", {value})}})"""
READ_TERMINAL = """const {rows, cols, buffer} = client.terminal
return Array.from({length: rows}, (_, y) => buffer.active.getLine(y).translateToString(false, 0, cols)).join("\\n")"""


class Served:
    """A running `gridtui serve`."""

    def __init__(self, program: Program, *words: str, before: tuple[str | Path, ...] = ()) -> None:
        inventory = program.inventory(INVENTORY, "my nodes.ini")
        self.running = program.start("-i", inventory, *before, "serve", "--port", "0", *words, fresh=True)
        found = until(
            lambda: re.search(r"(http\S+)/\?token=(\S+)\n", self.running.so_far().decode()),
            self.running.so_far,
            timeout=90,
        )
        self.url = found[0].strip()
        self.origin = found[1]
        self.token = found[2]

    def dashboards(self) -> list[int]:
        tasks = Path(f"/proc/{self.running.pid}/task")
        return [int(pid) for pid in (tasks / str(self.running.pid) / "children").read_text().split()]


class Tab:
    def __init__(self, driver: Chrome) -> None:
        self.driver = driver

    def text(self) -> str:
        return str(self.driver.execute_script(READ_TERMINAL))

    def expect(self, words: str) -> None:
        """Ignores line breaks, and the borders of notices."""
        until(lambda: words in " ".join(self.text().replace("▌", " ").split()), self.text, timeout=90)

    def open(self, url: str) -> None:
        self.driver.get(url)
        self.expect("bravo")

    def type(self, keys: str) -> None:
        ActionChains(self.driver).send_keys(keys).perform()


@pytest.fixture
def program(tmp_path: Path) -> Iterator[Program]:
    with Program(tmp_path) as program:
        yield program
    assert leftovers.end(tmp_path) == []


@pytest.fixture(scope="module")
def chromium(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Chrome]:
    browser = need("chromium")
    driver = need("chromedriver")
    options = ChromeOptions()
    options.binary_location = browser
    options.set_capability("goog:loggingPrefs", {"browser": "ALL"})
    profile = f"--user-data-dir={tmp_path_factory.mktemp('chromium')}"
    for flag in (*FLAGS, profile, *["--no-sandbox"] * (os.geteuid() == 0)):
        options.add_argument(flag)
    with Chrome(options, ChromeService(driver)) as chrome:  # with both paths, selenium downloads nothing
        chrome.execute_cdp_cmd("Page.addScriptToEvaluateOnNewDocument", {"source": EXPOSE_TERMINAL})
        yield chrome


@pytest.fixture
def tab(chromium: Chrome, program: Program) -> Iterator[Tab]:
    chromium.set_window_size(1200, 800)
    yield Tab(chromium)
    chromium.get("about:blank")


@pytest.mark.invariant
def test_a_read_only_browser(program: Program, tab: Tab) -> None:
    served = Served(program)
    driver = tab.driver
    driver.get(served.origin)
    assert "missing or invalid token" in driver.page_source
    assert served.dashboards() == []

    driver.get_log("browser")
    tab.open(served.url)
    assert driver.current_url == f"{served.origin}/"
    assert driver.execute_script("return document.cookie") == ""
    loaded = driver.execute_script("return performance.getEntriesByType('resource').map(one => one.name)")
    assert loaded and all(url.startswith(f"{served.origin}/") for url in loaded)
    assert [entry for entry in driver.get_log("browser") if entry["source"] in ("security", "javascript")] == []

    tab.type(f":exec touch {program.folder}/changed\n")
    tab.expect("not available in a read-only browser")
    tab.type("/alpha\n")
    until(lambda: "bravo" not in tab.text() and "alpha" in tab.text(), tab.text, timeout=90)
    assert not (program.folder / "changed").exists()

    for size in ((800, 500), (1500, 900)):
        before = len(tab.text())
        driver.set_window_size(*size)
        until(lambda: len(tab.text()) != before, timeout=90)  # noqa: B023
        until(lambda: re.search(r"\d\d:\d\d:\d\d ?\n(.*\n)+.*\? help.*\Z", tab.text()), tab.text, timeout=90)

    (dashboard,) = served.dashboards()
    for name in ("cmdline", "environ"):
        assert served.token.encode() not in Path(f"/proc/{dashboard}/{name}").read_bytes()
    driver.get("about:blank")
    until(lambda: not served.dashboards(), timeout=90)
    served.running.send(signal.SIGTERM)
    done = served.running.wait()
    assert (done.status, done.stdout, done.stderr.count("\n")) == (143, f"{served.url}\n", 1), done
    assert not any(served.token.encode() in path.read_bytes() for path in program.state.rglob("*") if path.is_file())


def test_a_browser_that_may_change_nodes(program: Program, tab: Tab) -> None:
    config = program.inventory('[dashboard.commands.hello]\ncommand = "echo $((6 * 7))nd"\n', "other.toml")
    served = Served(program, "--allow-changes", before=("-c", config, "--host-keys", "strict", "--source", "ssh"))
    tab.open(served.url)
    (dashboard,) = served.dashboards()
    assert b"--host-keys=strict\0--source=ssh\0" in Path(f"/proc/{dashboard}/cmdline").read_bytes()
    tab.type(":shell\n")
    tab.expect("not available in a browser")
    tab.type(":custom hello\n")
    tab.expect("42nd")

    served.running.send(signal.SIGINT)
    done = served.running.wait()
    assert (done.status, done.stderr.strip().count("\n")) == (130, 0), done
    assert not Path(f"/proc/{dashboard}").exists()
    until(tab.driver.find_element("id", "ended").is_displayed, timeout=90)


def test_a_dashboard_that_cannot_start_says_why(program: Program, tab: Tab) -> None:
    program.settings('[dashboard]\ntheme = "plaid"\n')
    served = Served(program)
    tab.driver.get(served.url)
    tab.expect("unknown theme `plaid`")
    until(lambda: b"unknown theme" in served.running.so_far(), timeout=90)


def test_dashboards_end_when_the_server_is_killed(program: Program, tab: Tab) -> None:
    served = Served(program)
    tab.open(served.url)
    served.running.send(signal.SIGKILL)
    until(lambda: not list(leftovers.of(program.folder)), timeout=90)


async def test_access_rules(tmp_path: Path) -> None:
    server = BrowserServer(["sh", "-c", 'touch "$0"; echo __GANGLION__; cat >/dev/null', str(tmp_path / "ran")], print)
    async with server.listen(0) as url, aiohttp.ClientSession() as client:
        origin = url.rpartition("/")[0]

        async def get(path: str, **headers: str) -> int:
            async with client.get(origin + path, headers=headers) as response:
                assert response.status != 403 or (await response.text()).count("\n") == 1
                return response.status

        async def refuse_socket(**headers: str) -> None:
            with pytest.raises(aiohttp.WSServerHandshakeError, match="403"):
                await client.ws_connect(f"{origin}/ws", headers=headers)

        for path in ("/", "/?token=", "/?token=wrong", "/?token=é", "/download/1", "/static/js/textual.js"):
            assert await get(path) == 403
        async with client.get(url, allow_redirects=False) as response:
            ((name, morsel),) = response.cookies.items()
        assert morsel["httponly"] and morsel["samesite"] == "Strict"
        cookie = f"{name}={morsel.value}"
        assert await get("/", Cookie=cookie) == 200
        assert await get("/download/1", Cookie=cookie) == 404
        assert await get("/", Cookie=f"{name}=wrong") == 403
        for host in ("example.org", "localhost.example.org", 'localhost:1"'):
            assert await get("/", Cookie=cookie, Host=host) == 403
        await refuse_socket(Origin=origin)
        await refuse_socket(Cookie=cookie)
        await refuse_socket(Cookie=cookie, Origin="http://127.0.0.1:1")
        assert not (tmp_path / "ran").exists()

        forwarded = {"Cookie": cookie, "Host": "localhost:9000", "Origin": "http://localhost:9000"}  # as with ssh -L
        async with client.get(origin, headers=forwarded) as response:
            assert '"ws://localhost:9000/ws"' in await response.text()
        async with contextlib.AsyncExitStack() as stack:
            for _ in range(MAX_SESSIONS + 1):
                last = await stack.enter_async_context(client.ws_connect(f"{origin}/ws", headers=forwarded))
            assert b"close a tab" in await last.receive_bytes()
    assert (tmp_path / "ran").exists()
    assert list(leftovers.of(tmp_path)) == []


def test_invalid_starts_fail_with_one_line(program: Program) -> None:
    inventory = program.inventory(INVENTORY, "nodes.ini")
    with socket.create_server(("127.0.0.1", 0)) as taken:
        for words, message in (
            ((inventory, "serve", "--port", str(taken.getsockname()[1])), "address already in use"),
            ((program.inventory("all: [", "broken.yaml"), "serve", "--port", "0"), "broken.yaml"),
            ((inventory, "--read-only", "serve", "--port", "0", "--allow-changes"), "read-only mode"),
        ):
            done = program.run("-i", *words)
            assert done.status and not done.stdout and done.stderr.count("\n") == 1, done
            assert message in done.stderr


def test_without_textual_serve(program: Program) -> None:
    (program.folder / "textual_serve.py").write_text("raise ImportError")
    done = program.run("serve", "--port", "0", env={"PYTHONPATH": str(program.folder)}, fresh=True)
    assert done.status == 1 and "the extra `serve` is not installed; fix: " in done.stderr, done
