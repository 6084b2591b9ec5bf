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
    """The alert of one installed service, also if that is installed again with other files; or else of one command line."""

    def __init__(
        self, context: CliContext, on_warning: Callable[[str], None], environ: Mapping[str, str] = os.environ
    ) -> None:
        self._context = context
        self._on_warning = on_warning
        caller = environ.get(SERVICE_VARIABLE) or (context.arguments, environ.get("GRIDTUI_INVENTORY"))
        self._scope = f"startup-{hashlib.sha256(ascii(caller).encode()).hexdigest()[:16]}"
        self._path = state_folder() / f"{self._scope}.json"
        """The last valid notification settings that differ from the defaults, for the day when the file is invalid."""

    def announce(self, command: str, error: Exception) -> None:
        """Send the alert, unless a person sees the error or another run is doing the work."""
        if isinstance(error, LockedError) or any(map(os.isatty, (0, 1, 2))):
            return
        reason = str(error).removesuffix(f"; {error.hint}") if isinstance(error, GridtuiError) else type(error).__name__
        subject = f"gridtui {command} on {os.uname().nodename}"
        problem = Problem(subject, "", State.CRITICAL, f"cannot start: {reason}", time.time())
        try:
            try:
                settings = self._context.settings().notify
            except SettingsError:
                settings = self._recall_settings()
            outbox = Outbox(settings)
            if outbox.services:
                outbox.add_findings(self._scope, Findings({problem.key: problem}, lambda key: False), None)
                for text in outbox.deliver():
                    self._on_warning(text)
        except GridtuiError as failure:
            if str(failure) != str(error):
                self._on_warning(f"cannot notify: {failure}")

    def _recall_settings(self) -> NotifySettings:
        try:
            return NotifySettings(**store.read_json(self._path) or {})
        except (StateError, TypeError):
            return NotifySettings()

    def resolve(self, settings: NotifySettings) -> None:
        """Queue the recovery, if there was an alert. The caller delivers it with its own messages, and reports what prevents that."""
        with suppress(GridtuiError):
            outbox = Outbox(settings)
            if outbox.services and self._scope in outbox.read().problems:
                outbox.add_findings(self._scope, Findings({}, lambda key: True), None)
            if asdict(settings) != (store.read_json(self._path) or asdict(NotifySettings())):
                store.ensure_state_dir()
                store.write_json(self._path, asdict(settings))
