"""Every private name of another library that gridtui uses, with the reason.

Drop one when the library offers a public way. asyncssh and Textual get a fallback on versions that are not in
`libraries.TESTED`. paramiko and lightkube are bounded in pyproject.toml.
"""

import ast
import inspect
import tomllib
from importlib import import_module
from importlib.metadata import version
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from gridtui._base import libraries

ROOT = Path(__file__).parents[2]
TEXTUAL = {
    "_GATHER_COMMANDS_GROUP": "as _closing, in the command palette",
    "_batch_count": "as _compositor",
    "_close_messages_no_wait": "end without the traceback with local variables that Textual prints",
    "_closing": "messages that reach a widget while it is removed are no errors",
    "_compositor": "frames are compared with what the terminal shows, and only the changed cells are sent",
    "_driver": "lend the terminal to a shell, set its title, and leave out frames that a slow terminal cannot take",
    "_exception": "the command line reports what ended the dashboard",
    "_exit": "keys typed behind the one that quits do nothing",
    "_key_thread": "wait for the terminal's last reply only while it can be read",
    "_mounted_event": "keys wait until their screen has its widgets",
    "_mouse_down_widget": "a key waits until the click before it has done what it does",
    "_pruning": "as _closing",
    "_sync_available": "as _compositor",
    "_xterm_parser": "the terminal's replies are taken out before keys are parsed",
    "_context": "the module with the active message pump, for _closing",
    "_dispatch_action": "keys also reach the methods of controllers, which are not widgets",
    "_display": "as _compositor",
    "_extend_compose": "every screen has its path and the command line before its first key",
    "_fatal_error": "as _exception",
    "_gather_commands": "as _closing, in the command palette",
    "_action_command_list": "as _closing, in the command palette",
    "_get_terminal_size": "the size of the terminal that is drawn on, wherever standard output goes",
    "_handle_exception": "as _closing",
    "_layout_updates": "a panel that grows twice in a moment has the height of the second time",
    "_register_child": "as _screen_resized",
    "_screen_resized": (
        "a screen that receives two sizes at once is laid out for the newest, not for both in turn without end"
    ),
    "_suggestion": "the completion shown behind the cursor",
    "_remove_worker": "close the coroutine (_work) of a worker that never started",
    "_workers": "as _remove_worker",
    "_timeout_time": "Escape takes effect sooner",
    "_refresh_command_list": "the palette shows each hint beside its entry",
    "_file": "the driver writes to a stream that never blocks",
    "_task": "a key does not wait for a widget that has closed",
    "_work": "as _remove_worker",
}
ASYNCSSH = {
    "_agent": "sign through an agent connection that is bound to the login",
    "_make_request": "as _agent; and one agent connection for all logins",
    "_reader": "as _make_request",
    "_writer": "as _make_request",
    "_keepalive_count": "as _keepalive_interval",
    "_keepalive_interval": "no new timer for each packet",
    "_keepalive_timer": "as _keepalive_interval",
    "_keepalive_timer_callback": "as _keepalive_interval",
    "_reset_keepalive_timer": "as _keepalive_interval",
    "_options": "free the arguments of a login",
    "_send_packet": "no SSH_MSG_IGNORE before each packet",
    "_server_host_key_alg": "accept the known key of an invalid certificate, as ssh does",
    "_server_kexinit": "name the server's host key algorithms if none is in common",
    "_server_sig_algs": "choose RSA's signature as ssh does",
}
PARAMIKO = {
    "_connect": "an agent at any path, with a timeout",
    "_send_message": "one service request per connection, and no missed reply",
    "_service_userauth_accepted": "as _send_message",
}
PRIVATE = {"textual": TEXTUAL, "asyncssh": ASYNCSSH, "paramiko": PARAMIKO, "icmplib": {}}


def is_private(name):
    return name.startswith("_") and not name.startswith("__")


def is_own(node):
    return isinstance(node.value, ast.Name) and node.value.id == "self"


def list_members(tree):
    """Return the private names that a module or class defines, or uses on itself."""
    names = set()
    for node in ast.walk(tree):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            names.add(node.name)
        elif isinstance(node, ast.Attribute) and is_own(node):
            names.add(node.attr)
        elif isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store) and node.id.isupper():
            names.add(node.id)
    return set(filter(is_private, names))


def find_private_uses(library):
    """Return the private names of a library that we import, use on its objects, or inherit."""
    defined = set()
    by_class = {}
    for file in Path(import_module(library).__file__).parent.rglob("*.py"):
        tree = ast.parse(file.read_text())
        defined |= list_members(tree) | {file.stem}
        for node in (node for node in tree.body if isinstance(node, ast.ClassDef)):
            by_class.setdefault(node.name, set()).update(list_members(node))
    used = set()
    for file in (ROOT / "gridtui").rglob("*.py"):
        if f"import {library}" not in (text := file.read_text()) and f"from {library}" not in text:
            continue
        tree = ast.parse(text)
        module = import_module(".".join(file.relative_to(ROOT).with_suffix("").parts))
        for node in ast.walk(tree):
            if isinstance(node, ast.ImportFrom) and not node.level:
                used.update(node.module.split("."), (alias.name for alias in node.names))
            elif isinstance(node, ast.Attribute) and not is_own(node):
                used.add(node.attr)
        for node in (node for node in tree.body if isinstance(node, ast.ClassDef)):
            for base in inspect.getmro(getattr(module, node.name, object)):
                if base.__module__.startswith(library):
                    used |= list_members(node) & by_class.get(base.__name__, set())
    return set(filter(is_private, used & defined))


@pytest.mark.slow
@pytest.mark.parametrize("library", PRIVATE)
def test_each_private_name_is_listed_and_still_there(library):
    assert find_private_uses(library) == set(PRIVATE[library])


@pytest.mark.parametrize("library", libraries.TESTED)
def test_the_locked_version_counts_as_tested(library):
    assert libraries.is_tested(library)


@pytest.mark.parametrize(("library", "place"), [("asyncssh", 0), ("textual", 0), ("paramiko", 0), ("lightkube", 1)])
def test_the_next_release_that_may_break_us_is_not_allowed(library, place):
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    required = map(Requirement, [*project["dependencies"], *project["optional-dependencies"]["kubernetes"]])
    (bound,) = [requirement.specifier for requirement in required if requirement.name == library]
    major, minor = map(int, version(library).split(".")[:2])
    assert [bound.contains(f"{major + 1}.0"), bound.contains(f"{major}.{minor + 1}")] == [False, not place]
