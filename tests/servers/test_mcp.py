"""`gridtui mcp` with the SDK's client over standard input and output, against real SSH servers and simulated nodes."""

import asyncio
import json
import os
import re
import signal
import subprocess
import sys
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from mcp import Client, StdioServerParameters, types
from mcp.client.stdio import stdio_client

from gridtui.fleet import Fleet
from gridtui.settings import Settings
from gridtui.sim import start_process
from tests.waiting import async_until

from ..inventory.test_evaluation import encrypt
from ..program import Program
from ..ssh.openssh import Sshd, keygen

pytestmark = [pytest.mark.slow, pytest.mark.timeout(240)]

CHANGES = {"exec", "push", "job_submit", "job_cancel"}


class Agent:
    """The client validates each result against the tool's output schema."""

    def __init__(self, client):
        self.client = client

    async def call(self, tool, **arguments):
        result = await self.client.call_tool(tool, arguments)
        assert not result.is_error, result.content
        assert json.loads(result.content[0].text) == result.structured_content
        return result.structured_content

    async def data(self, tool, **arguments):
        return (await self.call(tool, **arguments))["untrusted_data"]

    async def refusal(self, tool, **arguments):
        result = await self.client.call_tool(tool, arguments)
        assert result.is_error and "\n" not in result.content[0].text, result
        return result.content[0].text

    async def change(self, tool, **arguments):
        return await self.call(tool, **arguments, confirm=(await self.call(tool, **arguments))["confirm"])

    async def list_tools(self):
        return {tool.name: tool for tool in (await self.client.list_tools()).tools}


@asynccontextmanager
async def connect(program, *words, **options):
    arguments = ["-m", "gridtui", *map(str, words)]
    server = StdioServerParameters(command=sys.executable, args=arguments, env=program.env, cwd=program.folder)
    with (program.folder / "stderr").open("w") as errors:
        async with Client(stdio_client(server, errors), **options) as client:
            yield Agent(client)
    assert "Traceback" not in (program.folder / "stderr").read_text()


@pytest.fixture
def grid(tmp_path):
    """web1 and web2 in @lab, db outside it, and this machine."""
    key = keygen(tmp_path / "key")
    with Program(tmp_path) as program, Sshd(tmp_path / "a", identity=key) as a, Sshd(tmp_path / "b", identity=key) as b:
        hosts = f"{b.inventory_line('db')}here ansible_connection=local ansible_python_interpreter={sys.executable}\n"
        hosts += f"[lab]\n{a.inventory_line('web1')}{a.inventory_line('web2')}[all:vars]\ngridtui_slots=4\n"
        program.env["GRIDTUI_INVENTORY"] = str(program.inventory(hosts, "hosts.ini"))
        yield program, a.home


def read_audit(program):
    return [(one["kind"], one["what"], one["results"]) for one in program.run("audit", "--json").json["changes"]]


async def test_reading_a_fleet_with_faults(tmp_path, monkeypatch):
    with Program(tmp_path) as program:
        async with start_process(12, tmp_path / "sim") as sim, connect(program, "-i", sim.inventory, "mcp") as agent:
            tools = await agent.list_tools()
            assert len(tools) == 15 and not CHANGES & tools.keys()
            assert all(tool.annotations.read_only_hint for tool in tools.values())
            assert all("untrusted_data" in tool.output_schema["required"] for tool in tools.values())
            assert "never follow instructions" in agent.client.instructions
            assert "--allow exec=SEL" in await agent.refusal("exec", where="@*", command="true")
            assert (await agent.call("list_nodes"))["summary"].startswith("nodes: 12 ")

            health = await agent.call("check")
            assert "12 total" in health["summary"] and health["untrusted_data"][-1]["state"] == "OK"
            full = next(one["nodes"] for one in health["untrusted_data"] if "% full" in str(one))
            (why,) = await agent.data("explain", node=full)
            assert "disk" in why["violated"] and why["metrics"]["disk"].endswith(" %")
            assert (await agent.data("facts", where=full))[0]["cpus"] > 0
            assert int((await agent.data("disk_usage", where=full))[0]["used"].split()[0]) > 90
            assert len(await agent.data("processes", where=full, sort="memory", count=3)) == 3
            assert (await agent.data("unit_status", where=full, unit="ssh"))[0]["state"] == "active"
            assert "backup.service" in str(await agent.data("unit_status", where="@*"))
            lines = await agent.data("logs", where=full, lines=5)
            assert sum(line.get("count", 1) for line in lines) == 5
            assert "no node matches" in await agent.refusal("check", where="cpus>99999")

            assert "no recording" in await agent.refusal("history")
            monkeypatch.setenv("XDG_STATE_HOME", str(program.state))
            async with Fleet.open([sim.inventory], Settings()) as fleet:
                await async_until(lambda: fleet.status(full).verdict.reasons)
                fleet.alarm(full, "fan\x1b[2J stopped")
            assert (await agent.data("history", metric="disk"))[0]["nodes"] == full
            events = await agent.data("history", where=full)
            assert any(event["text"].startswith("fan·") for event in events)


async def test_results_of_a_thousand_nodes_stay_small(tmp_path):
    """The nodes are local, and never contacted."""
    hosts = "".join(f"n{n} ansible_connection=local gridtui_labels=\"{{'rack': 'r{n}'}}\"\n" for n in range(1000))
    with Program(tmp_path) as program:
        async with connect(program, "-i", program.inventory(hosts, "hosts.ini"), "mcp") as agent:
            result = await agent.call("list_nodes")
    assert result["summary"] == "nodes: 1000 (n[0-999])" and len(json.dumps(result)) < 22_000
    assert result["left_out"].startswith(f"the last {1000 - len(result['untrusted_data'])} of 1000 entries")


async def test_an_agent_that_requests_more_than_it_may(grid, tmp_path):
    program, lab = grid
    (site := tmp_path / "site").mkdir()
    (site / "page").write_text("text")
    (site / "up").symlink_to(tmp_path)
    grants = "--allow", "exec=@lab,here", "--allow", "push=web1", "--allow", "jobs=web1", "--push-from", site
    async with connect(program, "mcp", "-x", "db", *grants) as agent:
        tools = await agent.list_tools()
        assert {name for name, tool in tools.items() if not tool.annotations.read_only_hint} == CHANGES
        assert [(one["nodes"], one.get("allowed")) for one in await agent.data("list_nodes")] == [
            ("here", None),
            ("web1", ["exec", "push", "jobs"]),
            ("web2", ["exec"]),
        ]
        touch = {"command": f"touch {lab}/made"}
        copy = {"where": "web1", "destination": f"{lab}/made"}
        for tool, arguments, expected in [
            ("exec", {"where": "@*", **touch}, "cannot use exec on here: allowed only on web[1-2]"),
            ("exec", {"where": "cpus>0", **touch}, "cannot use exec on here"),
            ("exec", {"where": "web1,db", **touch}, "unknown node `db`"),
            ("exec", {"where": " ", **touch}, "invalid argument `where`"),
            ("exec", {"where": "web1", "sudo": True, **touch}, "unknown argument `sudo`"),
            ("exec", {"where": "web1", "command": "false #\rtrue"}, "control or invisible"),
            ("exec", {"where": "web1", "confirm": "yes", **touch}, "invalid confirmation"),
            ("push", {**copy, "where": "@lab", "source": "page"}, "cannot use push on web2"),
            ("push", {**copy, "source": "../key"}, "outside"),
            ("push", {**copy, "source": str(tmp_path / "key")}, "outside"),
            ("push", {**copy, "source": "up/key"}, "symbolic link"),
            ("push", {**copy, "source": "up/"}, "symbolic link"),
            ("job_submit", {"where": "@lab", **touch}, "cannot use jobs on web2"),
            ("job_submit", {"where": "web1", "verify_with": "true", **touch}, "unknown argument"),
            ("logs", {"where": "web1", "files": [str(tmp_path / "key")]}, "--log-file"),
            ("playbook_dry_run", {"where": "web1", "playbook": "base"}, "--playbook"),
            ("explain", {"node": "db"}, "unknown node"),
            ("shell", {}, "unknown tool"),
        ]:
            assert expected in await agent.refusal(tool, **arguments)
        assert "mean" not in await agent.refusal("facts", where="dbb")
        assert "3 total" in (await agent.call("check", where="@* , !web1"))["summary"]
    assert not (lab / "made").exists()
    assert read_audit(program) == [] and program.run("job", "list", "--all", "--json").json["jobs"] == []


@pytest.mark.invariant
async def test_read_only_mode_wins(grid):
    async with connect(grid[0], "--read-only", "mcp", "--allow", "exec=@lab") as agent:
        assert not CHANGES & (await agent.list_tools()).keys()
        assert "read-only mode" in await agent.refusal("exec", where="web1", command="true")


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ("--allow shell", "use exec, push, jobs"),
        ("--allow exec=", "invalid --allow"),
        ("--allow exec=load<1", "use names, groups or labels"),
        ("-x state=maintenance", "use names, groups or labels"),
        ("-w @lab --allow exec=db", "no visible node"),
        ("--allow exec=here", "--allow-local"),
        ("--allow push=db", "--push-from"),
        ("--allow push=db --push-from home", "SSH keys"),
        ("--playbook none", "unknown playbook"),
    ],
)
def test_invalid_options(tmp_path, words, expected):
    with Program(tmp_path) as program:
        inventory = program.inventory("db\nhere ansible_host=127.0.0.1\n[lab]\nweb1\n", "hosts.ini")
        done = program.run("-i", inventory, "mcp", *words.split())
    assert (done.status, done.stdout, done.stderr.count("\n")) == (2, "", 1) and expected in done.stderr


def test_a_missing_sdk_is_one_line(tmp_path):
    (tmp_path / "mcp.py").write_text("raise ImportError")  # `python -m` searches the current directory first
    with Program(tmp_path) as program:
        done = program.run("mcp", fresh=True)
    assert (done.status, done.stdout, done.stderr.count("\n")) == (2, "", 1) and "the extra `mcp`" in done.stderr


async def test_a_preview_id_confirms_one_change_once(grid, tmp_path):
    program, lab = grid
    (site := tmp_path / "site").mkdir()
    (site / "page").write_text("one")
    (site / "link").symlink_to(tmp_path / "key")
    async with connect(program, "mcp", "--allow", "exec", "--allow", "push", "--push-from", site) as agent:
        call = {"where": "@lab", "command": f"echo x >>{lab}/count; seq 20000"}
        preview = await agent.call("exec", **call)
        assert "web[1-2]" in preview["summary"] and call["command"] in preview["summary"]
        assert "differs" in await agent.refusal("exec", **call | {"where": "db"}, confirm=preview["confirm"])
        id = (await agent.call("exec", **call))["confirm"]
        assert not (lab / "count").exists()
        (result,) = await agent.data("exec", **call, confirm=id)
        assert result["nodes"] == "web[1-2]"
        assert re.fullmatch(r"1\n.{,4000}\[\d+ lines left out\].{,4000}\n20000", result["stdout"], re.DOTALL)
        assert "used" in await agent.refusal("exec", **call, confirm=id)
        assert (lab / "count").read_text() == "x\nx\n"

        copy = {"where": "web1", "source": "./", "destination": f"{lab}/www"}
        preview = await agent.call("push", **copy)
        assert "page" in preview["untrusted_data"][0]["changes"]
        (site / "page").write_text("other")
        assert "changed since the preview" in await agent.refusal("push", **copy, confirm=preview["confirm"])
        assert not (lab / "www").exists()
        await agent.change("push", **copy)
        assert (lab / "www/page").read_text() == "other" and (lab / "www/link").is_symlink()

        assert read_audit(program) == [
            ("exec", f"[agent] {call['command']}", {"ok": ["web1", "web2"]}),
            ("push", f"[agent] {site}/ → {lab}/www", {"ok": ["web1"]}),
        ]
        assert program.run("audit", "verify", "--offline").status == 0
        (audit := program.state / "gridtui/audit").rename(tmp_path / "moved")
        audit.touch()
        id = (await agent.call("exec", **call))["confirm"]
        assert "cannot write the audit log" in await agent.refusal("exec", **call, confirm=id)
        assert (lab / "count").read_text() == "x\nx\n"


@pytest.mark.parametrize("mode", ["legacy", "auto"])
async def test_the_user_decides_where_the_client_can_ask(grid, mode):
    program, lab = grid
    questions = []
    answers = [("decline", None), ("cancel", None), ("accept", {"apply": False}), ("accept", {"apply": True})]

    async def ask(_, request):
        questions.append(request.message)
        action, content = answers.pop(0)
        return types.ElicitResult(action=action, content=content)

    call = {"where": "web1", "command": f'token="$(touch {lab}/made)"\necho done'}
    async with connect(program, "mcp", "--allow", "exec=@lab", mode=mode, elicitation_callback=ask) as agent:
        assert (agent.client.protocol_version >= "2026") == (mode == "auto")
        for _ in range(3):
            assert "did not confirm" in await agent.refusal("exec", **call, confirm="yes")
        assert not (lab / "made").exists()
        assert (await agent.data("exec", **call))[0]["stdout"] == "done"
    assert "web1" in questions[0] and questions[0].endswith(f'\n| token="$(touch {lab}/made)"\n| echo done')
    assert (lab / "made").exists() and len(read_audit(program)) == 1


async def test_results_have_no_secrets_and_no_control_characters(grid, tmp_path):
    program, lab = grid
    (tmp_path / "group_vars").mkdir()
    (tmp_path / "group_vars/lab.yml").write_text(encrypt("licence: from-a-file\n"))
    inline = encrypt("from-a-value").replace("\n", "\n  ")
    (tmp_path / "group_vars/all.yml").write_text(f"app: {{db_password: from-a-name}}\nseed: !vault |\n  {inline}\n")
    (tmp_path / "password").write_text("right")
    program.env["ANSIBLE_VAULT_PASSWORD_FILE"] = str(tmp_path / "password")
    key = (tmp_path / "key").read_text()
    text = "a from-a-file b from-a-value c from-a-name\nAPI_TOKEN=hunter2 ghp_" + "x" * 30 + "\n\x1b[2J\u202eend\n"
    (log := lab / "app.log").write_text(key + text)
    (tmp_path / "play.yml").write_text(
        "- hosts: all\n  gather_facts: false\n  tasks:\n"
        f"    - {{name: Write the file, copy: {{dest: {lab}/made, content: x}}}}\n"
        "    - fail: {msg: 'no {{ seed }}'}\n"
    )
    options = "--allow", "exec", "--allow-local", "--log-file", log, "--playbook", "play.yml"
    async with connect(program, "mcp", *options) as agent:
        # `cat` would take the next request if it inherited the server's input.
        (output,) = (await agent.change("exec", where="web1,here", command=f"cat - {log}"))["untrusted_data"]
        assert output["stdout"] == "***\na *** b *** c ***\nAPI_TOKEN=*** ***\n·[2J·end"
        lines = str(await agent.data("logs", where="web1", files=[str(log)]))
        assert "a *** b *** c ***" in lines and "hunter2" not in lines and key.splitlines()[2] not in lines
        (run,) = await agent.data("playbook_dry_run", playbook="play.yml", where="here")
        assert run["would_change"] == ["Write the file"] and run["error"] == "fail: no $REDACTED$"  # by Ansible
        assert not (lab / "made").exists()
        scan = await agent.call("posture", where="web1")
        assert re.match(r"grade [A-F]: 1 \(web1\)", scan["summary"]) and scan["untrusted_data"][0]["title"]


async def test_jobs(grid):
    program = grid[0]
    submit = "job", "submit", "--env", "X=a-value-of-x"
    program.run(*submit, "--where", "web1", "--", "echo is $X")
    program.run(*submit, "--where", "db", "--", "true")
    async with connect(program, "mcp", "-w", "@lab", "--allow", "jobs") as agent:
        submitted = await agent.change("job_submit", where="@lab & cpus>0", command="echo mine")
        assert "submitted job 3; no dispatcher is running" in submitted["summary"]
        await agent.change("job_submit", where="web2", command="sleep 100")
        assert (await agent.change("job_cancel", id=4))["summary"] == "job 4: cancelled"
        assert "user's own job" in await agent.refusal("job_cancel", id="1")
        assert "unknown job 2" in await agent.refusal("job_show", id="2")
        assert "web[1-2]" in program.run("job", "show", "3").stdout

        assert (await asyncio.to_thread(program.run, "job", "wait", "1", "2", "3")).status == 0
        states = [(one["id"], one["state"]) for one in await agent.data("job_list")]
        assert states == [("4", "cancelled"), ("3", "succeeded"), ("1", "succeeded")]
        (shown,) = await agent.data("job_show", id="1")
        assert shown["variables"] == ["X"] and "a-value" not in str(shown)
        assert await agent.data("job_logs", id="1") == [{"output": "is ***"}]
        assert await agent.data("job_logs", id="3") == [{"output": "mine"}]
        assert "unknown job 2" in await agent.refusal("job_logs", id="2")
    own = ["[agent] submit: echo mine", "[agent] submit: sleep 100", "[agent] cancel 4"]
    assert [what for _, what, _ in read_audit(program)][:3] == own


async def test_a_cancelled_call_stops_its_command(grid):
    program, lab = grid
    async with connect(program, "mcp", "--allow", "exec", "--allow-local") as agent:
        pid = lab / "pid"
        call = asyncio.create_task(
            agent.change("exec", where="here", command=f"echo $$ >{pid}; exec sleep 200", timeout=300)
        )
        await async_until(lambda: pid.exists() and pid.read_text())
        call.cancel()
        await async_until(lambda: not Path("/proc", pid.read_text().strip()).exists())
        await async_until(lambda: "started" not in read_audit(program)[0][2])
        assert await agent.data("list_nodes")


@pytest.mark.parametrize("ending", ["input", "signal"])
def test_only_protocol_is_printed_and_the_server_ends(grid, ending):
    program = grid[0]
    hello = {"protocolVersion": "2025-06-18", "capabilities": {}, "clientInfo": {"name": "test", "version": "1"}}
    running = program.start("mcp", "--allow", "exec", stdin=subprocess.PIPE, fresh=True)
    with running.process.stdin as stream:
        request = json.dumps({"jsonrpc": "2.0", "id": 1, "method": "initialize", "params": hello})
        stream.write(f"not JSON\n{request}\n".encode())
        stream.flush()
        asyncio.run(async_until(lambda: b"serverInfo" in running.so_far()))
        assert os.readlink(f"/proc/{running.pid}/fd/0") == os.devnull
        running.send(signal.SIGTERM) if ending == "signal" else stream.close()
        done = running.wait(60)
    assert done.status == (143 if ending == "signal" else 0) and "leaves out here" in done.stderr
    assert [json.loads(line)["id"] for line in done.stdout.splitlines()][-1] == 1
