"""Log in with the system's `ssh` where keys in asyncssh are not enough, and leave a shared master behind (see `shared`).

ssh sends its questions to an askpass script, which passes them through named pipes. Answers are never stored or sent twice.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import os
import secrets
import shlex
import tempfile
import time
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from pathlib import Path
from typing import IO

from .._base.cancellation import time_limit
from ..errors import ConnectError, HostKeyError, LoginError, LoginTimeout
from ..model import Node, clean
from ..settings import SshSettings
from . import agent, children, refusals, shared, system
from .agent import PassphrasePrompt
from .errors import TYPED_METHODS
from .login import KeysInsufficient
from .route import Route
from .shared import InteractiveLoginDenied, InteractiveLoginError
from .system_errors import translate_ssh_error

PERSIST = 600
"""Seconds for which an unused master stays."""
HUMAN_TIMEOUT = 90.0
"""Seconds to wait for the server, which may be waiting for a telephone or a touch."""
LATE_ANSWER = 20.0
"""Seconds after which sshd may have ended a login (LoginGraceTime). A later first answer goes to a new login instead."""
_POLL = 0.05
_KERBEROS = "gssapi-with-mic"

_ASKPASS = """#!/bin/sh
printf '%s %s\\000' "${SSH_ASKPASS_PROMPT:-secret}" "$1" >"${0%/*}/question"
[ "$SSH_ASKPASS_PROMPT" = none ] || { IFS= read -r answer <"${0%/*}/answer" && printf '%s\\n' "$answer"; }
"""


class InteractiveLogins:
    """The logins of one pool. They ask one after the other, because sshd gives each only two minutes."""

    def __init__(self, settings: SshSettings, note: Callable[[str, str], None]) -> None:
        self._settings = settings
        self._note = note
        self._turn = asyncio.Lock()
        self.open_questions = 0
        """Of this process, and of others for which it waits."""
        self._declined = False
        """Whether the user left a question unanswered. Other hosts then do not ask."""
        self._rejected: dict[Path, LoginError] = {}
        """A host can be a node and a jump host."""

    def forget(self) -> None:
        """Allow questions again."""
        self._declined = False
        self._rejected.clear()

    async def open(
        self, node: Node, route: Route, denial: LoginError, ask: PassphrasePrompt | None, proves: bool
    ) -> Path:
        """Return the socket of a master for a login that was denied, or raise the reason.

        With `proves`, the login must be new, and a password does not replace a key.
        """
        if node.is_login_encrypted:  # the arguments of ssh would show it
            raise denial
        if not proves and (path := await asyncio.to_thread(shared.adopt, node, self._settings)):
            return path
        if not isinstance(denial, KeysInsufficient):
            raise denial
        allowed = [name for name in TYPED_METHODS if name in route.other_methods]
        typed = [name for name in allowed if name in denial.methods]
        if proves and not denial.key_accepted:
            typed = []
        wants_ticket = _KERBEROS in route.other_methods and (
            _KERBEROS in denial.methods or "publickey" not in denial.methods
        )
        has_ticket = wants_ticket and await _has_ticket()
        needs_person = bool(typed) or denial.has_token
        if wants_ticket and not has_ticket and (_KERBEROS in denial.methods or not denial.methods):
            denial.hint = "for Kerberos, get a ticket with kinit" + f"; or {denial.hint}" * bool(denial.methods)
            denial.has_service_hint = False
        if not (needs_person or has_ticket or "pkcs11" in route.other_methods):
            raise denial
        path = shared.prepare_socket(route)
        if proves:
            path = path.with_name(secrets.token_hex(len(path.name) // 2))
        if has_ticket or "pkcs11" in route.other_methods:
            try:
                return await self._start(node, route, path, None, (), proves)
            except LoginError as error:
                if error.retry or not (needs_person or "pkcs11" in route.other_methods):
                    raise
        async with self._turn:
            rejection = self._rejected.get(path)
            if rejection:
                raise rejection.with_traceback(None)
            if ask is None or self._declined:
                raise self._explain(node, route, path, denial)
            # One typed method only, or ssh would ask again after a wrong answer.
            if len(typed) == len(TYPED_METHODS):
                methods = typed[:1]
            elif typed or not proves:
                methods = allowed
            else:
                methods = []
            try:
                return await self._start(node, route, path, ask, methods, proves)
            except LoginError as error:
                if not error.retry:
                    self._rejected[path] = error
                raise

    def _explain(self, node: Node, route: Route, path: Path, denial: KeysInsufficient) -> InteractiveLoginError:
        shared.claim(path)
        master = (
            f"run gridtui at a terminal, or open a master: {shlex.join(system.manual_argv(node, self._settings, path))}"
        )
        if denial.key_accepted:
            text = f"{route.where} accepted the key, and asks for a second factor"
            return InteractiveLoginError(text, hint=master, evidence=denial.evidence)
        if denial.has_service_hint:
            return InteractiveLoginDenied(denial.message, hint=denial.hint, evidence=denial.evidence)
        if denial.offered:
            copy = shlex.join(system.copy_id_argv(node, self._settings, denial.offered))
            denial.hint = denial.hint.replace(refusals.KEY_PLACE, f"{refusals.KEY_PLACE} with `{copy}`")
        hint = f"{denial.hint}; to log in by hand, {master}" if "publickey" in denial.methods else master
        if denial.has_fix and not denial.offered:
            hint = denial.hint  # the same for all nodes, so it is printed once
        return InteractiveLoginDenied(denial.message, hint=hint, evidence=denial.evidence)

    async def _start(
        self,
        node: Node,
        route: Route,
        path: Path,
        ask: PassphrasePrompt | None,
        typed: Sequence[str],
        proves: bool,
    ) -> Path:
        async with self._lock(path, route, None if ask else self._settings.login_timeout) as outcome:
            if shared.claim(path):
                return path
            with tempfile.TemporaryDirectory(dir=path.parent) as folder:
                async with agent.serve(ask, route.agent) as unlocked:
                    options = [
                        ("ControlPersist", str(5 if proves else PERSIST)),
                        ("BatchMode", "no" if ask and not route.batch_mode else "yes"),
                        ("NumberOfPasswordPrompts", "1"),
                        ("PreferredAuthentications", ",".join([system.UNATTENDED, *typed])),
                        *system.agent_options(unlocked),
                    ]
                    argv = await asyncio.to_thread(system.shared_master_argv, node, self._settings, path, options)
                    try:
                        late = await self._run(argv, node, route, Path(folder), ask)
                        while late:
                            with tempfile.TemporaryDirectory(dir=path.parent) as again:
                                late = await self._run(argv, node, route, Path(again), ask, late)
                    except InteractiveLoginError as error:
                        outcome.write(error.message)
                        raise
        if proves:
            path.with_suffix(".lock").unlink()
        return path

    async def _run(
        self,
        argv: list[str],
        node: Node,
        route: Route,
        folder: Path,
        ask: PassphrasePrompt | None,
        late: tuple[str, str] | None = None,
    ) -> tuple[str, str] | None:
        """Return the first question and its answer, unsent, if that came too late. `late` is such a pair."""
        (folder / "askpass").write_text(_ASKPASS)
        (folder / "askpass").chmod(0o700)
        # Before 8.4, ssh uses the script only with DISPLAY and without a terminal.
        env = {"DISPLAY": "none", **os.environ, "SSH_ASKPASS": str(folder / "askpass"), "SSH_ASKPASS_REQUIRE": "force"}
        loop = asyncio.get_running_loop()
        arrived = asyncio.Event()
        answered = False
        started = time.time()  # unlike the loop's clock, this runs while the laptop is closed
        seconds = HUMAN_TIMEOUT if ask else self._settings.login_timeout
        with contextlib.ExitStack() as stack:
            questions, answers = (_open_pipe(folder / name, stack) for name in ("question", "answer"))
            log = stack.enter_context((folder / "log").open("w+b"))  # the master would keep a pipe open
            try:
                process = await children.start(argv, env, output=log.fileno())
            except OSError as error:
                raise ConnectError(f"{route.where}: cannot run ssh: {error.strerror}") from None
            pending = bytearray()

            def read() -> None:
                pending.extend(os.read(questions, 1 << 16))
                arrived.set()

            loop.add_reader(questions, read)
            stack.callback(loop.remove_reader, questions)
            process.exited.add_done_callback(lambda _: arrived.set())
            try:
                while not process.exited.done():
                    if b"\0" not in pending:
                        arrived.clear()
                        async with time_limit(seconds):
                            await arrived.wait()
                        continue
                    kind, _, text = bytes(pending[: pending.index(0)]).partition(b" ")
                    del pending[: pending.index(0) + 1]
                    question = _word_question(text, route)
                    if kind == b"none":  # such as `Confirm user presence for key`
                        self._note(node.name, question)
                    elif (
                        ask
                        and (
                            answer := late[1]
                            if late and late[0] == question and not answered
                            else await self._ask(ask, question)
                        )
                        is not None
                    ):
                        if not answered and time.time() - started > LATE_ANSWER and (question, answer) != late:
                            return question, answer
                        os.write(answers, answer.encode(errors="surrogateescape")[:1023] + b"\n")
                        answered = True
                    else:  # ssh would send an empty answer, which counts against the account
                        self._declined = True
                        raise InteractiveLoginError(f"{route.where}: no answer was given to its question")
            except TimeoutError:
                kind_of_error = InteractiveLoginError if ask else LoginTimeout
                raise kind_of_error(f"{route.where}: login timed out after {seconds:g} s") from None
            finally:
                if process.returncode != 0:
                    await children.terminate(process, grace=0.5)
            if process.returncode:
                log.seek(0)
                failure = translate_ssh_error(node, deque(refusals.split(log.read(1 << 16))))
                if not answered or isinstance(failure, HostKeyError):
                    raise failure
                raise InteractiveLoginError(
                    f"{route.where}: the answer was not accepted: {failure.message.removeprefix(f'{node.name}: ')}",
                    hint="gridtui does not ask again by itself",
                    evidence=failure.evidence,
                )
        return None

    @contextlib.asynccontextmanager
    async def _lock(self, path: Path, route: Route, timeout: float | None) -> AsyncIterator[IO[str]]:
        """Let one process log in at a time. It writes a rejection to the file, and those who waited share it instead of asking again."""
        with path.with_suffix(".lock").open("a+") as file:
            waited = 0.0
            while True:
                try:
                    fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    break
                except BlockingIOError:
                    if timeout is not None and waited > timeout:
                        raise LoginTimeout(f"{route.where}: another gridtui process is still logging in") from None
                    if timeout is None and waited <= 1 < waited + _POLL:
                        self._note(route.name, "another gridtui is asking you for this login; answer it there")
                    with self._waiting():
                        await asyncio.sleep(_POLL)
                    waited += _POLL
            file.seek(0)
            if waited and (rejection := file.read()):
                raise InteractiveLoginError(rejection)
            file.truncate(0)
            yield file

    @contextlib.contextmanager
    def _waiting(self) -> Iterator[None]:
        self.open_questions += 1
        try:
            yield
        finally:
            self.open_questions -= 1

    async def _ask(self, ask: PassphrasePrompt, question: str) -> str | None:
        with self._waiting():
            return await ask(f"{question}: ")


def _word_question(text: bytes, route: Route) -> str:
    """The server writes the text, so it must show who asks. ssh adds that since 8.7."""
    question = clean(" ".join(text.decode(errors="replace").split()), 600).rstrip(": ")
    return question if f"{route.endpoint.user}@" in question[:100] else f"({route.where}) {question}"


def _open_pipe(path: Path, stack: contextlib.ExitStack) -> int:
    os.mkfifo(path, 0o600)
    handle = os.open(path, os.O_RDWR | os.O_NONBLOCK)
    stack.callback(os.close, handle)
    return handle


async def _has_ticket() -> bool:
    try:
        process = await children.start(["klist", "-s"], output=asyncio.subprocess.DEVNULL)
    except OSError:
        return False
    return await process.wait() == 0
