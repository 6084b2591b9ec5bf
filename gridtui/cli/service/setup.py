"""The steps of `--install` that make a service's alerts reach a person."""

from __future__ import annotations

import sys
from contextlib import ExitStack
from typing import TYPE_CHECKING

from ...errors import UsageError
from ...inventory import fold
from ...model import Node
from ...monitor.notify import services
from ...settings import NotifySettings
from .. import exits, output, prompts
from ..base import run
from .trial import JUMP_HOST, Service, TrialLogin, list_logins, run_trial

if TYPE_CHECKING:
    from ...fleet.core import FleetCore

_CHOICES = """\
Where should alerts go? For your phone, subscribe to a secret topic in the app ntfy, and enter ntfys://TOPIC.
URLs for mail and chat: https://github.com/caronc/apprise"""


def prepare_service(fleet: FleetCore, service: Service, url: str | None) -> int:
    """Store the URL, run a trial, offer the key and report. This precedes the service's first run, whose logins would be rejected.

    Return the exit status. A script that passes no URL gets only warnings, and sends no message each time it runs.
    """
    settings = fleet.settings.notify
    interactive = sys.stdin.isatty() and prompts.has_terminal()
    attended = interactive or url is not None
    with ExitStack() as undo:
        if url is None and interactive and not _has_receiver(settings):
            url = _ask_url(service)
        added = services.add_service(settings, url, undo) if url else None
        result = run_trial(service, send=attended)
        if added and result.receivers.get(added.label) == "":
            undo.pop_all()
            output.note(f"stored the URL in {settings.path}")
            others = [label for label in result.receivers if label != added.label]
            if others:
                output.warning(f"alerts also go to {', '.join(others)}; if that is wrong, delete it in {settings.path}")
        elif added:  # a mistyped one would fail forever, also beside its correction
            output.warning("the URL is not stored, because its test failed")
            if added.label in result.receivers:
                result.receivers["the new URL"] = result.receivers.pop(added.label)
        elif result.receivers:
            output.note(f"to change where alerts go, edit {settings.path}")
    keyless = set(result.select("keyless"))
    if keyless:
        from .key import offer_key

        if any(login.is_forwarding_refused for login in result.logins.values()):
            keyless |= {name for name in result.logins if name.startswith(JUMP_HOST)}
        logins = {name: node for name, node in list_logins(fleet, service.jobs).items() if name in keyless}
        untrusted: list[Node] = []
        errors = offer_key(fleet, logins, interactive, untrusted.append)
        for name, node in logins.items():
            if node in untrusted:
                result.logins[name] = TrialLogin("untrusted", errors[name])
        changed = [name for name, error in errors.items() if not error]
        if changed:
            second = run_trial(service, only=changed)  # the others would be rejected again
            result.logins = result.logins | second.logins
            result.error = second.error
    names = result.select("ok")
    if names:
        output.note(f"login: {service.name} can log in to {fold(names)}")
    if fleet.settings.ssh.host_keys == "accept-new":
        output.note(f"{service.name} also accepts the host keys of new nodes")
    names = result.select("down")
    if names:
        reason = result.logins[names[0]].reason
        output.warning(
            f"login not tested, because unreachable: {fold(names)} ({reason}); fix: repeat this command later"
        )
    for label, error in result.receivers.items():
        if not error:
            output.note(f"alerts: sent a test message to {label}" if attended else f"alerts: {label}, not tested")
    if service.mails and not result.receivers:
        output.note("alerts: only cron's mail, which is not tested; for your phone, add --notify URL")
    problems = list(result.list_problems(service))
    for text, fix in problems:
        output.warning(f"{text}; fix: {fix}")
    return exits.FAILED if problems and attended else exits.OK


def _has_receiver(settings: NotifySettings) -> bool:
    return settings.path.exists() and any(not receiver.tag for receiver in services.read_services(settings))


def _ask_url(service: Service) -> str:
    output.note(_CHOICES)
    question = "URL (Enter for cron's mail):" if service.mails else "URL (Enter to skip):"
    while url := (run(prompts.read_secret(question, echo=True)) or "").strip():
        try:
            return services.parse_url(url)
        except UsageError as error:
            output.warning(str(error))
    return ""
