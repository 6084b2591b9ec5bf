"""Log in with the system's `ssh` where asyncssh's keys are not enough: passwords, second factors, Kerberos, tokens.

Each such login leaves a "master" behind: an ssh process in the background, whose connection all gridtui processes of
the user can use through a socket (see `shared`). ssh sends its questions to askpass.sh, which passes them to us through
named pipes. Answers are never stored or sent twice.

A `denial` is the error of the login with keys that came before. A "typed" method is one in which a person types an
answer. `proves` means that the caller wants proof that a login works now: the login must be new, and a password does
not replace a key.

A `route` has the parameters of a login, and `route.where` names it in messages. `route.other_methods` are the ways to
log in that ssh_config allows and that only the system's ssh has. `denial.methods` are those that the server has
offered. `ask` puts a question to the user, and is None if nobody can be asked.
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
from typing import IO, NamedTuple

from .._base.scripts import read_script
from ..errors import ConnectError, HostKeyError, LoginError, LoginTimeout, SshError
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
_PROOF_PERSIST = 5
"""The same for a master that only proves that a login works."""
HUMAN_TIMEOUT = 90.0
"""Seconds to wait for the server, which may be waiting for a telephone or a touch."""
LATE_ANSWER = 20.0
"""Seconds after which sshd may have ended a login (LoginGraceTime). A later first answer goes to a new login."""
_POLL = 0.05
"""Seconds between attempts to get the lock of a login."""
_NOTIFY_AFTER = 1.0
"""Seconds after which we tell the user that another process holds that lock."""
_MAX_ANSWER_BYTES = 1023
"""ssh reads no more than this from its askpass program."""
_KERBEROS = "gssapi-with-mic"
_ASKPASS_SCRIPT = Path(__file__).with_name("askpass.sh")


class _Answer(NamedTuple):
    """A question of ssh, and what the user has answered."""

    question: str
    text: str


class _Askpass:
    """Our end of the askpass script, for one ssh process.

    Its files are in `folder`, and `stack` closes its pipes. ssh has `timeout` seconds to ask each question, or to exit.
    """

    def __init__(self, folder: Path, stack: contextlib.ExitStack, timeout: float) -> None:
        script = folder / "askpass"
        script.write_text(read_script(_ASKPASS_SCRIPT))
        script.chmod(0o700)
        # Before 8.4, ssh uses the script only with DISPLAY and without a terminal.
        self._environment = {
            "DISPLAY": "none",
            **os.environ,
            "SSH_ASKPASS": str(script),
            "SSH_ASKPASS_REQUIRE": "force",
        }
        self._ssh: children.ChildProcess
        self._timeout = timeout
        self.has_answered = False
        self._started = time.time()  # unlike the loop's clock, this runs while the laptop is closed

        self._question_pipe = _open_pipe(folder / "question", stack)
        self._answer_pipe = _open_pipe(folder / "answer", stack)
        self._received = bytearray()
        self._wakeup = asyncio.Event()
        loop = asyncio.get_running_loop()
        loop.add_reader(self._question_pipe, self._on_readable)
        stack.callback(loop.remove_reader, self._question_pipe)

    @property
    def is_late(self) -> bool:
        """Whether so much time has passed that sshd may have ended the login."""
        return time.time() - self._started > LATE_ANSWER

    async def start_ssh(self, argv: list[str], log: IO[bytes]) -> children.ChildProcess:
        """Start an ssh that asks through the script, and writes its messages to `log`. Raises OSError."""
        self._ssh = await children.start(argv, self._environment, output=log.fileno())
        self._ssh.exited.add_done_callback(lambda _: self._wakeup.set())
        return self._ssh

    async def read_question(self) -> tuple[bytes, bytes] | None:
        """Wait for the next question, and return its kind and its text, or None if ssh has exited.

        The script sends `KIND TEXT` and a NUL byte. Raises TimeoutError if ssh is silent for too long.
        """
        while not self._ssh.exited.done():
            if b"\0" in self._received:
                message, _, self._received = self._received.partition(b"\0")
                kind, _, text = bytes(message).partition(b" ")
                return kind, text

            self._wakeup.clear()
            async with asyncio.timeout(self._timeout):
                await self._wakeup.wait()
        return None

    def send_answer(self, answer: str) -> None:
        data = answer.encode(errors="surrogateescape")[:_MAX_ANSWER_BYTES]
        os.write(self._answer_pipe, data + b"\n")
        self.has_answered = True

    def _on_readable(self) -> None:
        self._received.extend(os.read(self._question_pipe, 1 << 16))
        self._wakeup.set()


class InteractiveLogins:
    """Makes the logins of one connection pool that need the system's ssh.

    Only one login at a time asks the user, because sshd gives each only two minutes. `note(node, text)` shows a notice.
    """

    def __init__(self, settings: SshSettings, note: Callable[[str, str], None]) -> None:
        self._settings = settings
        self._note = note
        self._asking_lock = asyncio.Lock()
        self.open_questions = 0
        """How many questions the user has yet to answer, in this process or in another one that we wait for."""
        self._declined = False
        """Whether the user left a question unanswered. Other hosts then do not ask."""
        self._rejected: dict[Path, LoginError] = {}
        """The errors of rejected logins. They are stored by socket, because a host can be a node and a jump host."""

    def forget(self) -> None:
        """Allow questions again."""
        self._declined = False
        self._rejected.clear()

    async def open(
        self, node: Node, route: Route, denial: LoginError, ask: PassphrasePrompt | None, proves: bool
    ) -> Path:
        """Find or open a master for a login that was denied with keys, and return its socket.

        Raises `denial` if the system's ssh cannot do better, or else the error of ssh.
        """
        if node.is_login_encrypted:  # it comes from a vault, and the arguments of ssh would show it in `ps`
            raise denial
        if not proves:
            # The user may have opened a master of their own, at the ControlPath of ssh_config.
            users_master = await asyncio.to_thread(shared.adopt, node, self._settings)
            if users_master:
                return users_master
        if not isinstance(denial, KeysInsufficient):  # only after this error may other methods help
            raise denial

        has_hardware_key = denial.has_token
        needs_person = bool(_list_common_typed_methods(route, denial, proves)) or has_hardware_key
        has_kerberos = await _can_use_kerberos(route, denial)
        has_smart_card = "pkcs11" in route.other_methods
        if not (needs_person or has_kerberos or has_smart_card):
            raise denial

        path = shared.prepare_socket(route)
        if proves:  # use a random name of the same length, so that no running master is found
            path = path.with_name(secrets.token_hex(len(path.name) // 2))

        if has_kerberos or has_smart_card:  # these may work without a question
            try:
                return await self._start_master(node, route, path, ask=None, typed=(), proves=proves)
            except LoginError as error:
                may_work_with_person = needs_person or has_smart_card
                if error.retry or not may_work_with_person:  # `retry` marks a passing fault, and not a rejection
                    raise
        return await self._open_with_person(node, route, path, denial, ask, proves)

    async def _open_with_person(
        self, node: Node, route: Route, path: Path, denial: KeysInsufficient, ask: PassphrasePrompt | None, proves: bool
    ) -> Path:
        """Wait for our turn, and open a master at `path` with the user's answers. A rejection is remembered."""
        async with self._asking_lock:
            rejection = self._rejected.get(path)
            if rejection:
                raise rejection.with_traceback(None)  # or the stored error's traceback would grow with each raise
            if ask is None or self._declined:
                raise self._explain_manual_login(node, route, path, denial)

            typed = _choose_typed_methods(route, denial, proves)
            try:
                return await self._start_master(node, route, path, ask, typed, proves)
            except LoginError as error:
                if not error.retry:  # a rejection, and not a passing fault
                    self._rejected[path] = error
                raise

    def _explain_manual_login(
        self, node: Node, route: Route, path: Path, denial: KeysInsufficient
    ) -> InteractiveLoginError:
        """Return the error for a login that needs a person whom we cannot ask. Its hint says what the user can do."""
        shared.claim(path)  # removes a dead socket, which would make the suggested command fail
        master_command = shlex.join(system.manual_argv(node, self._settings, path))
        manual_hint = f"run gridtui at a terminal, or open a master: {master_command}"
        if denial.key_accepted:
            text = f"{route.where} accepted the key, and asks for a second factor"
            return InteractiveLoginError(text, hint=manual_hint, evidence=denial.evidence)
        if denial.has_service_hint:  # gridtui runs as a service, for which nobody can log in by hand
            return InteractiveLoginDenied(denial.message, hint=denial.hint, evidence=denial.evidence)

        offered_keys = denial.offered
        if offered_keys:
            # Where the hint mentions authorized_keys, add the ssh-copy-id command that puts a key there.
            copy_command = shlex.join(system.copy_id_argv(node, self._settings, offered_keys))
            denial.hint = denial.hint.replace(refusals.KEY_PLACE, f"{refusals.KEY_PLACE} with `{copy_command}`")

        if denial.has_fix and not offered_keys:
            # The hint has a command that makes a key usable. Unchanged, it is the same for all nodes, and printed once.
            hint = denial.hint
        elif "publickey" in denial.methods:
            hint = f"{denial.hint}; to log in by hand, {manual_hint}"
        else:
            hint = manual_hint
        return InteractiveLoginDenied(denial.message, hint=hint, evidence=denial.evidence)

    async def _start_master(
        self, node: Node, route: Route, path: Path, ask: PassphrasePrompt | None, typed: Sequence[str], proves: bool
    ) -> Path:
        """Open a master with its socket at `path`, unless another process has just done so. Returns `path`.

        ssh may use the `typed` methods, besides those that need no question. Raises SshError.
        """
        # If a user is there, wait without a limit: they may be answering the questions of the lock's holder.
        lock_timeout = None if ask else self._settings.login_timeout
        async with self._lock(path, route, lock_timeout) as lock_file:
            is_master_running = shared.claim(path)  # this also removes a dead socket
            if is_master_running:
                return path

            may_ask = ask and not route.batch_mode
            # Lend ssh the keys whose passphrases the user has already typed.
            async with agent.serve(ask, route.agent) as agent_socket:
                options = [
                    ("ControlPersist", str(_PROOF_PERSIST if proves else PERSIST)),
                    ("BatchMode", "no" if may_ask else "yes"),
                    ("NumberOfPasswordPrompts", "1"),
                    ("PreferredAuthentications", ",".join([system.UNATTENDED, *typed])),
                    *system.agent_options(agent_socket),
                ]
                argv = await asyncio.to_thread(system.shared_master_argv, node, self._settings, path, options)
                try:
                    await self._run_until_logged_in(argv, node, route, path.parent, ask)
                except InteractiveLoginError as error:
                    lock_file.write(error.message)  # for the processes that wait for the lock
                    raise

        if proves:  # nobody will use this random name again
            path.with_suffix(".lock").unlink()
        return path

    async def _run_until_logged_in(
        self, argv: list[str], node: Node, route: Route, parent: Path, ask: PassphrasePrompt | None
    ) -> None:
        """Run ssh, with a temporary folder in `parent`. Raises SshError if the login fails.

        If the user's first answer comes so late that sshd may have given up, ssh runs again and gets that answer.
        """
        late_answer = None
        while True:
            with tempfile.TemporaryDirectory(dir=parent) as folder:
                late_answer = await self._run_ssh(argv, node, route, Path(folder), ask, late_answer)
            if late_answer is None:
                return

    async def _run_ssh(
        self,
        argv: list[str],
        node: Node,
        route: Route,
        folder: Path,
        ask: PassphrasePrompt | None,
        saved_answer: _Answer | None,
    ) -> _Answer | None:
        """Run ssh once, and answer its questions. Returns None when it has logged in. Raises SshError.

        If the user's first answer comes too late, it is returned unsent. The next run gets it as `saved_answer`.
        """
        timeout = HUMAN_TIMEOUT if ask else self._settings.login_timeout
        with contextlib.ExitStack() as stack:
            askpass = _Askpass(folder, stack, timeout)
            log = stack.enter_context((folder / "log").open("w+b"))  # a file, because the master would keep a pipe open
            try:
                process = await askpass.start_ssh(argv, log)
            except OSError as error:
                raise ConnectError(f"{route.where}: cannot run ssh: {error.strerror}") from None

            try:
                late_answer = await self._answer_questions(askpass, node, route, ask, saved_answer)
            except TimeoutError:
                error_class = InteractiveLoginError if ask else LoginTimeout
                raise error_class(f"{route.where}: login timed out after {timeout:g} s") from None
            finally:
                if process.returncode != 0:  # it has failed, or still runs
                    await children.terminate(process, grace=0.5)

            if late_answer is None and process.returncode:
                raise _build_error(node, route, log, askpass.has_answered)
            return late_answer

    async def _answer_questions(
        self, askpass: _Askpass, node: Node, route: Route, ask: PassphrasePrompt | None, saved_answer: _Answer | None
    ) -> _Answer | None:
        """Pass the questions of ssh to the user, and the answers back. Returns None when ssh has exited.

        If the first answer comes too late, this stops and returns it unsent. `saved_answer` is such an answer from the
        previous run. Raises InteractiveLoginError if there is no answer, and TimeoutError if ssh is silent.
        """
        while message := await askpass.read_question():
            kind, raw_text = message
            question = _word_question(raw_text, route)
            if kind == b"none":  # only a notice, such as `Confirm user presence for key`
                self._note(node.name, question)
                continue

            is_first = not askpass.has_answered
            if not ask:
                text = None
            elif is_first and saved_answer and saved_answer.question == question:
                text = saved_answer.text
            else:
                text = await self._ask(ask, question)
            if text is None:  # stop here, or ssh would send an empty answer, which counts against the account
                self._declined = True
                raise InteractiveLoginError(f"{route.where}: no answer was given to its question")

            answer = _Answer(question, text)
            # A saved answer is sent even if it is late again. Otherwise, a slow server would never get it.
            if is_first and askpass.is_late and answer != saved_answer:
                return answer
            askpass.send_answer(text)
        return None

    @contextlib.asynccontextmanager
    async def _lock(self, path: Path, route: Route, timeout: float | None) -> AsyncIterator[IO[str]]:
        """Let one process at a time make the login for the socket `path`. Yields the open lock file.

        If the login is rejected, the holder writes the message to that file. The processes that have waited then raise
        it as InteractiveLoginError, instead of asking the user again.
        """
        with path.with_suffix(".lock").open("a+") as file:
            has_waited = await self._wait_for_lock(file, route, timeout)
            file.seek(0)
            if has_waited:
                rejection = file.read()
                if rejection:
                    raise InteractiveLoginError(rejection)
            file.truncate(0)
            yield file

    async def _wait_for_lock(self, file: IO[str], route: Route, timeout: float | None) -> bool:
        """Lock a file, and return whether we had to wait. Raises LoginTimeout after `timeout` seconds."""
        waited = 0.0
        while True:
            with contextlib.suppress(BlockingIOError):
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
                return waited > 0

            if timeout is not None and waited > timeout:
                raise LoginTimeout(f"{route.where}: another gridtui process is still logging in") from None
            is_time_to_notify = waited <= _NOTIFY_AFTER < waited + _POLL  # true in exactly one round
            if timeout is None and is_time_to_notify:
                self._note(route.name, "another gridtui is asking you for this login; answer it there")

            with self._waiting_for_user():
                await asyncio.sleep(_POLL)
            waited += _POLL

    @contextlib.contextmanager
    def _waiting_for_user(self) -> Iterator[None]:
        """Count this block as one open question."""
        self.open_questions += 1
        try:
            yield
        finally:
            self.open_questions -= 1

    async def _ask(self, ask: PassphrasePrompt, question: str) -> str | None:
        with self._waiting_for_user():
            return await ask(f"{question}: ")


def _list_allowed_typed_methods(route: Route) -> list[str]:
    """Return the typed methods that ssh_config allows."""
    return [name for name in TYPED_METHODS if name in route.other_methods]


def _list_common_typed_methods(route: Route, denial: KeysInsufficient, proves: bool) -> list[str]:
    """Return the typed methods that both ssh_config allows and the server has offered."""
    if proves and not denial.key_accepted:  # a typed answer may be a second factor, but must not replace the key
        return []
    return [name for name in _list_allowed_typed_methods(route) if name in denial.methods]


def _choose_typed_methods(route: Route, denial: KeysInsufficient, proves: bool) -> list[str]:
    """Return the typed methods that ssh may use.

    Usually these are all that ssh_config allows, because a server may offer further ones after a first step. A proof
    gets none, unless the server has asked for one as a second factor.
    """
    common = _list_common_typed_methods(route, denial, proves)
    # There are two typed methods: keyboard-interactive and password. If both are possible, allow only the first.
    # Otherwise, after a wrong answer, ssh would ask again with the second.
    if len(common) == len(TYPED_METHODS):
        return common[:1]
    if proves and not common:
        return []
    return _list_allowed_typed_methods(route)


async def _can_use_kerberos(route: Route, denial: KeysInsufficient) -> bool:
    """Whether a login with Kerberos is worth trying. If only the ticket is missing, this says so in `denial.hint`."""
    if _KERBEROS not in route.other_methods:
        return False
    is_offered = _KERBEROS in denial.methods
    if not is_offered and "publickey" in denial.methods:  # an ordinary server, which wants a key
        return False
    if await has_ticket():
        return True

    # With `has_service_hint` cleared, `_explain_manual_login` treats the new hint as one for a person.
    if is_offered:
        denial.hint = f"for Kerberos, get a ticket with kinit; or {denial.hint}"
        denial.has_service_hint = False
    elif not denial.methods:  # the server has offered no method that asyncssh knows
        denial.hint = "for Kerberos, get a ticket with kinit"
        denial.has_service_hint = False
    return False


def _build_error(node: Node, route: Route, log: IO[bytes], has_answered: bool) -> SshError:
    """Return the error for an ssh that has failed. `log` has its messages.

    `has_answered` means that we have sent it an answer of the user. The error then blames that answer, unless the host
    key is the cause.
    """
    log.seek(0)
    lines = refusals.split(log.read(1 << 16))
    failure = translate_ssh_error(node, deque(lines))
    if not has_answered or isinstance(failure, HostKeyError):
        return failure

    reason = failure.message.removeprefix(f"{node.name}: ")
    return InteractiveLoginError(
        f"{route.where}: the answer was not accepted: {reason}",
        hint="gridtui does not ask again by itself",
        evidence=failure.evidence,
    )


def _word_question(text: bytes, route: Route) -> str:
    """Turn a question into one sanitised line that shows who is asking.

    That matters because the server writes the text. Since 8.7, ssh itself puts `(user@host)` in front.
    """
    one_line = " ".join(text.decode(errors="replace").split())
    question = clean(one_line, 600).rstrip(": ")
    if f"{route.endpoint.user}@" in question[:100]:
        return question
    return f"({route.where}) {question}"


def _open_pipe(path: Path, stack: contextlib.ExitStack) -> int:
    """Create a named pipe, and return a descriptor for it, which `stack` closes."""
    os.mkfifo(path, 0o600)
    # We open both ends. So opening need not wait for the script, and the pipe stays open between its runs.
    handle = os.open(path, os.O_RDWR | os.O_NONBLOCK)
    stack.callback(os.close, handle)
    return handle


async def has_ticket() -> bool:
    """Whether the user has a valid Kerberos ticket."""
    try:
        process = await children.start(["klist", "-s"], output=asyncio.subprocess.DEVNULL)
    except OSError:
        return False
    return await process.wait() == 0
