"""Notify once when an unattended check or monitor cannot start, and once when it works again."""

from __future__ import annotations

import hashlib
import os
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import asdict

from ..._base import store
from ...errors import GridtuiError, LockedError, SettingsError, StateError
from ...model import State
from ...monitor.notify import Outbox
from ...monitor.notify.alerts import Findings, Problem
from ...settings import SERVICE_VARIABLE, NotifySettings, state_folder
from ..base import CliContext


class StartupAlert:
    """The alert that an unattended gridtui cannot start.

    An installed service has one such alert, even if it is installed again with other files. Otherwise each command line
    has its own. The outbox stores open problems between runs, and sends their messages to its `services`, which are the
    receivers of alerts.
    """

    def __init__(
        self, context: CliContext, on_warning: Callable[[str], None], environ: Mapping[str, str] = os.environ
    ) -> None:
        self._context = context
        self._on_warning = on_warning
        # An installed service names itself in a variable. Any other caller is known by its command line.
        caller = environ.get(SERVICE_VARIABLE) or (context.arguments, environ.get("GRIDTUI_INVENTORY"))
        caller_text = ascii(caller)  # like `repr`, but it escapes all characters outside ASCII
        digest = hashlib.sha256(caller_text.encode()).hexdigest()
        self._scope = f"startup-{digest[:16]}"
        """The name under which the outbox keeps this alert."""
        self._path = state_folder() / f"{self._scope}.json"
        """A copy of the last valid notification settings, in case the settings file becomes invalid.

        It is written only when they differ from the defaults, or from the previous copy.
        """

    def announce(self, command: str, error: Exception) -> None:
        """Send the alert that `gridtui COMMAND` has failed with `error`.

        Send nothing if a person sees the error on a terminal, or if another run holds the lock and so does the work.
        """
        has_terminal = any(os.isatty(descriptor) for descriptor in (0, 1, 2))
        if isinstance(error, LockedError) or has_terminal:
            return

        reason = type(error).__name__
        if isinstance(error, GridtuiError):
            reason = str(error).removesuffix(f"; {error.hint}")  # the text has the form `MESSAGE; HINT`
        subject = f"gridtui {command} on {os.uname().nodename}"
        problem = Problem(subject, rule="", state=State.CRITICAL, text=f"cannot start: {reason}", since=time.time())
        try:
            self._send(problem)
        except GridtuiError as failure:
            if str(failure) != str(error):  # do not report the same error twice
                self._on_warning(f"cannot notify: {failure}")

    def _send(self, problem: Problem) -> None:
        """Send the problem, if any receiver is set up. The outbox sends the same problem only once."""
        try:
            settings = self._context.settings().notify
        except SettingsError:
            settings = self._recall_settings()
        outbox = Outbox(settings)
        if outbox.services:
            # The outbox ends an earlier problem if `is_fine` returns True for it, or if `nodes` lacks its node.
            # These arguments prevent both.
            findings = Findings({problem.key: problem}, is_fine=lambda key: False)
            outbox.add_findings(self._scope, findings, nodes=None)
            for warning in outbox.deliver():
                self._on_warning(warning)

    def _recall_settings(self) -> NotifySettings:
        """Return the notification settings of the last successful start, or the defaults."""
        try:
            return NotifySettings(**store.read_json(self._path) or {})
        except StateError, TypeError:
            return NotifySettings()

    def resolve(self, settings: NotifySettings) -> None:
        """Note a successful start: queue a recovery message if there was an alert, and save a copy of the settings.

        Errors are ignored here. The caller later delivers all queued messages, and reports whatever prevents that.
        """
        with suppress(GridtuiError):
            outbox = Outbox(settings)
            if outbox.services and self._scope in outbox.read().problems:
                all_is_fine = Findings(problems={}, is_fine=lambda key: True)
                outbox.add_findings(self._scope, all_is_fine, nodes=None)

            saved_settings = store.read_json(self._path) or asdict(NotifySettings())
            if asdict(settings) != saved_settings:
                store.ensure_state_dir()
                store.write_json(self._path, asdict(settings))
