"""The blocking, idempotent steps before a node's first playbook, and confirmation through su.

Each step takes a `BootstrapSession`, and returns a `StepResult` or raises GridtuiError. `STEPS` gives the order after
`log_in`.

`session.contact` is the connection to the node, and its `where` names the login for messages. To "pin" a host key is
to add it to known_hosts.
"""

from __future__ import annotations

import getpass
import os
import platform
from collections.abc import Callable
from dataclasses import dataclass, field

from .._base.causes import parse_cause
from ..errors import Cause, Evidence, GridtuiError, LoginError, ShellError, UsageError
from ..model import Node, clean
from ..settings import SshSettings
from ..ssh import refusals
from ..ssh.connection import Completed
from . import scripts
from .connection import LoginConnection
from .contact import authorize, connect
from .keys import ControllerKey
from .login import JumpHosts
from .model import KEY, PYTHON, ROOT, ProvisionPlan
from .password import Password
from .root import RootError, RootShell
from .scripts import MAX_REPLY_BYTES
from .transport import EXPIRED

INSTALL_TIMEOUT = 900.0
"""In seconds; allows for a slow mirror and a locked package manager."""
_MAX_INSTALL_OUTPUT = 256 << 10
"""Bytes of the package manager's output that are kept."""


class StepError(ShellError):
    """A step failed on a reachable node."""

    cause = Cause.FAILED


@dataclass(frozen=True, slots=True)
class StepResult:
    """What a step has done: whether it changed the node (in a dry run, would change it), and a line for the user."""

    changed: bool = False
    text: str = ""


@dataclass(slots=True)
class BootstrapSession:
    """One node's connection and the facts found so far. Used by one thread at a time."""

    node: Node
    """The node, with the initial login as its user."""
    key: ControllerKey
    plan: ProvisionPlan
    settings: SshSettings
    jumps: JumpHosts
    on_progress: Callable[[str], None] = lambda text: None
    """Receives progress of a long step."""
    method: str = ""
    """How the login became root in the previous run."""
    contact: LoginConnection | None = None
    """The connection, from `log_in` on."""
    root: RootShell | None = None
    """Runs commands as root over that connection, from `become_root` on."""
    info: scripts.NodeInfo = field(default_factory=scripts.NodeInfo)
    """Facts about the node, from `inspect`. Its `has` names installed programs."""
    root_result: StepResult | GridtuiError | None = None
    """How the first attempt to become root has ended.

    The precheck needs root before the step `root` runs. That step repeats this result, because a refused password
    must not be tried twice.
    """
    python: str = ""
    """`ansible_python_interpreter`; empty where Ansible discovers it."""

    def connect(self, password: Password | None = None) -> LoginConnection:
        """Open another connection, with the key or else the password. Raises SshError."""
        return connect(self.node, password=password, key=self.key, settings=self.settings, jumps=self.jumps)

    def inspect(self) -> Completed:
        """Update `info`, and return the node's reply. Raises SshError."""
        assert self.contact
        done = self.contact.run(scripts.build_inspect_command(self.python), timeout=30.0, limit=MAX_REPLY_BYTES)
        self.info = scripts.parse_node_info(done.stdout)
        return done

    def reconnect(self) -> LoginConnection:
        """Return the connection, reconnecting with the key if it was lost. Raises SshError."""
        if self.contact is None or not self.contact.is_open:
            if self.contact:
                self.contact.close()
            self.contact = self.connect()
            if self.root:
                self.root.contact = self.contact
        return self.contact

    def close(self) -> None:
        """Close the connection, which releases the node's lock."""
        if self.contact:
            self.contact.close()


def log_in(session: BootstrapSession) -> StepResult:
    """Log in and inspect the node."""
    contact = session.connect(session.plan.password)
    session.contact = contact
    done = session.inspect()
    if session.info.uid < 0:  # the script has not run
        raise _explain_unusable_login(contact.where, done)

    if contact.auth_method == "none":
        text = "without authentication"
    else:
        user = session.info.user or contact.user
        text = f"as {user} with the {contact.auth_method}"
    if contact.pinned:  # the fingerprint of a new host key
        text += f"; pinned {contact.pinned}"
    return StepResult(text=text)


def _explain_unusable_login(where: str, done: Completed) -> GridtuiError:
    """Return why an account that has logged in cannot run commands, given the reply to its first one."""
    evidence = _evidence(done)
    if EXPIRED.search(clean(done.stderr, 2000)):  # PAM's messages about an expired password
        return LoginError(f"{where}: the password has expired", hint="log in manually and change it", evidence=evidence)
    refusal = refusals.explain_session(done.stdout, done.stderr, done.exit_status)
    # No command can run on the node. So the error gets ShellError's cause UNREACHABLE, and not StepError's FAILED.
    return StepError(f"{where}: {refusal.text}", hint=refusal.hint, evidence=evidence, cause=ShellError.cause)


def install_key(session: BootstrapSession) -> StepResult:
    """Install the controller's key and verify it with a new login."""
    assert session.contact
    if session.contact.auth_method == "key":
        return StepResult(text="already installed")
    if session.plan.dry_run:
        return StepResult(changed=True, text=f"would install {session.key.fingerprint}")
    if not session.key.can_sign():
        hint = f"ssh-add {session.key.file or ''}".strip()
        raise UsageError("cannot use the key: it is encrypted and not in an agent", hint=hint)

    try:
        was_added = authorize(session.contact, session.key)  # adds the key to authorized_keys, unless it is there
    except ShellError as error:
        # A ShellError would give the node the status "unreachable". A StepError gives it "failed".
        raise StepError(error.message, hint=error.hint, evidence=error.evidence, cause=error.cause) from None

    try:
        session.connect().close()  # without the password, so only the key can work
    except LoginError as error:
        raise LoginError(
            f"{session.contact.where}: the key is in ~/.ssh/authorized_keys, but sshd rejects it: {error.message}",
            hint="check sshd's AuthorizedKeysFile, AllowUsers and StrictModes (permissions of the home directory)",
        ) from None
    return StepResult(changed=was_added, text=f"installed {session.key.fingerprint}")


def become_root(session: BootstrapSession) -> StepResult:
    """Become root, take the node's lock, and check that the system is writable. Later calls repeat the result."""
    if session.root_result is None:
        try:
            session.root_result = _become_root(session)
        except GridtuiError as error:
            session.root_result = error
    if isinstance(session.root_result, GridtuiError):
        raise session.root_result
    return session.root_result


def _become_root(session: BootstrapSession) -> StepResult:
    """Do the work of `become_root`, and set `session.root`."""
    assert session.contact
    method = _choose_become_method(session)
    if session.info.uid != 0 and method not in session.info.has:
        raise RootError(
            f"{session.contact.where}: {method} is not installed, so {session.info.user} cannot become root",
            hint="use --user root, or --become-method su with root's password",
            cause=Cause.SUDO_REFUSED,
        )
    session.root = RootShell(session.contact, method, _choose_become_password(session.plan, method))

    if not session.plan.dry_run:
        holder = f"{getpass.getuser()} at {platform.node()}, process {os.getpid()}"
        session.root.lock(scripts.build_lock_script(clean(holder, 150)))
    done = session.root.run(scripts.build_writable_script(), timeout=30.0, limit=MAX_REPLY_BYTES)
    _raise_on_failure(done, session, "cannot modify the system")
    return StepResult(text=f"through {method}" if method else "logged in as root")


def _choose_become_method(session: BootstrapSession) -> str:
    """Return how the login is to become root: `sudo` or `su`, or "" if it is root."""
    if session.info.uid == 0:
        return ""
    if session.plan.become_method != "auto":
        return session.plan.become_method
    # A login that has used su keeps using it: the playbooks install sudo, but give this login no sudo rights.
    if session.method == "su" or "sudo" not in session.info.has:
        return "su"
    return "sudo"


def _choose_become_password(plan: ProvisionPlan, method: str) -> Password:
    """Return the password for sudo or su. Only sudo may get the login's own, because su needs that of root."""
    if plan.become:  # the user has given a separate password for sudo or su
        return plan.become
    if method == "su":
        # This object holds no password. Using it raises the error "root's password was not given".
        return Password(what="root's password")
    return plan.password


def install_python(session: BootstrapSession) -> StepResult:
    """Install Python with the node's package manager if Ansible would find no usable version."""
    assert session.root
    before = session.info
    if before.usable_python:
        return StepResult(text=_describe_python(before))
    required = scripts.required_python()  # its `least` is a minor version, such as 9 for Python 3.9
    # `session.python` is the interpreter that the inventory names, and `before.python` the version that was found.
    is_chosen_python_too_old = session.python and before.python
    if is_chosen_python_too_old:  # installing another one cannot help
        raise _unusable_python(session, Evidence())
    if session.plan.dry_run:
        return StepResult(changed=True, text=f"would install python 3.{required.least} or newer")

    session.on_progress("installing python3")
    done = session.root.run(required.install_script, timeout=INSTALL_TIMEOUT, limit=_MAX_INSTALL_OUTPUT)
    _raise_on_failure(done, session, "cannot install python3")
    session.inspect()
    if not session.info.usable_python:
        raise _unusable_python(session, _evidence(done))
    return StepResult(changed=True, text=_describe_python(session.info))


STEPS: tuple[tuple[str, Callable[[BootstrapSession], StepResult]], ...] = (
    (KEY, install_key),
    (ROOT, become_root),
    (PYTHON, install_python),
)


def _unusable_python(session: BootstrapSession, evidence: Evidence) -> StepError:
    """Build the error for a node whose Python is missing or too old for Ansible."""
    least = f"3.{scripts.required_python().least}"
    if session.python:
        hint = f"change or remove `ansible_python_interpreter: {session.python}`"
    else:
        hint = f"install python{least} on the node, or an older ansible-core here"
    found = _describe_python(session.info)
    return StepError(
        f"found {found}, but the installed ansible-core needs {least} or newer", hint=hint, evidence=evidence
    )


def _describe_python(info: scripts.NodeInfo) -> str:
    if not info.python:
        return "no python3"
    major, minor = info.python
    return f"python {major}.{minor}"


def _raise_on_failure(done: Completed, session: BootstrapSession, what: str) -> None:
    """Raise StepError if a script has failed. `what` begins the message, and the script's last line ends it."""
    if done.exit_status == 0:
        return
    assert session.contact
    reason = scripts.last_line(done.stderr) or scripts.last_line(done.stdout) or f"exit status {done.exit_status}"
    evidence = _evidence(done)
    raise StepError(f"{session.contact.where}: {what}: {reason}", evidence=evidence, cause=parse_cause(evidence.stderr))


def _evidence(done: Completed) -> Evidence:
    return Evidence(exit_status=done.exit_status, stderr=clean(done.stderr[-2000:]))


_CONFIRM_TIMEOUT = 40.0


def confirm_change(session: BootstrapSession, change: str) -> GridtuiError | None:
    """Confirm a playbook's change over a new login, so that the node does not roll it back.

    `change` is the id of the playbook run. The new login proves that the change has not locked us out.

    This is for logins that use su, which `gridtui.playbooks` does not support. Returns the error, or None on success.
    After an error the node rolls back.
    """
    assert session.root
    script = scripts.build_confirm_script(change)
    try:
        with session.connect() as fresh:
            root = RootShell(fresh, session.root.method, session.root.secret)
            done = root.run(script, timeout=_CONFIRM_TIMEOUT, limit=MAX_REPLY_BYTES)
    except GridtuiError as error:
        return error
    if not done.exit_status:
        return None

    reason = scripts.last_line(done.stderr) or f"exit status {done.exit_status}"
    text = f"{fresh.where}: cannot confirm the change: {reason}"
    return StepError(text, hint="the node will roll back automatically", evidence=_evidence(done))
