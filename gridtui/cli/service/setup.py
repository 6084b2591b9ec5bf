"""The steps of `--install` that make a service's alerts reach a person.

A service is gridtui's cron job or systemd unit. A trial tests logins and messages from the service's own environment. A
receiver is a URL to which alerts are sent. The dedicated key is an SSH key only for the services.

A trial gives each login an outcome: `ok`, `keyless` (no key works without the user's SSH agent), `untrusted` (the host
key is unknown), `failed` or `down`. `result.select(OUTCOME)` returns the names of those logins. `result.receivers` has
each receiver's error by its label, or "" if there was none.
"""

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
from .trial import JUMP_HOST, Service, TrialLogin, TrialResult, list_logins, run_trial

if TYPE_CHECKING:
    from ...fleet.core import FleetCore

_CHOICES = """\
Where should alerts go? For your phone, subscribe to a secret topic in the app ntfy, and enter ntfys://TOPIC.
URLs for mail and chat: https://github.com/caronc/apprise"""


def prepare_service(fleet: FleetCore, service: Service, url: str | None) -> int:
    """Store the URL for alerts, run a trial, offer the dedicated key, and report. Return the exit status.

    Call this before the service's first run, whose logins might otherwise be rejected. `url` comes from `--notify`.

    Without a terminal and without a URL, the caller is probably a script that repeats the installation. Then no test
    message is sent, and problems are only warnings that do not change the exit status.
    """
    settings = fleet.settings.notify
    interactive = sys.stdin.isatty() and prompts.has_terminal()
    attended = interactive or url is not None
    if url is None and interactive and not _has_receiver(settings):
        url = _ask_url(service)

    result = _run_trial_with_url(service, settings, url, send=attended)
    if result.select("keyless"):
        _offer_key_and_retry(fleet, service, result, interactive)

    _report_logins(fleet, service, result)
    _report_receivers(service, result, was_sent=attended)
    problems = list(result.list_problems(service))
    for text, fix in problems:
        output.warning(f"{text}; fix: {fix}")
    return exits.FAILED if problems and attended else exits.OK


def _run_trial_with_url(service: Service, settings: NotifySettings, url: str | None, send: bool) -> TrialResult:
    """Store `url`, if there is one, and run the trial. The URL stays stored only if its test succeeds.

    With `send`, the trial sends a test message to the receivers.
    """
    with ExitStack() as undo:  # leaving this block takes the new URL out of the file again
        # `added` is None also if the URL was stored before.
        added = services.add_service(settings, url, undo) if url else None
        result = run_trial(service, send=send)
        if added and result.receivers.get(added.label) == "":  # its test had no error
            undo.pop_all()  # keep the URL
            output.note(f"stored the URL in {settings.path}")
            other_labels = [label for label in result.receivers if label != added.label]
            if other_labels:
                others = ", ".join(other_labels)
                output.warning(f"alerts also go to {others}; if that is wrong, delete it in {settings.path}")
        elif added:  # a mistyped URL would fail forever, even after the correct one is added
            output.warning("the URL is not stored, because its test failed")
            # Rename the receiver, so that the caller reports its error as `cannot notify the new URL`.
            if added.label in result.receivers:
                result.receivers["the new URL"] = result.receivers.pop(added.label)
        elif result.receivers:
            output.note(f"to change where alerts go, edit {settings.path}")
    return result


def _offer_key_and_retry(fleet: FleetCore, service: Service, result: TrialResult, interactive: bool) -> None:
    """Offer the dedicated key for the logins that have no working key, try those again, and update `result`."""
    from .key import offer_key

    keyless = set(result.select("keyless"))
    if any(login.is_forwarding_refused for login in result.logins.values()):
        # A jump host has the key, but without the right to forward. It needs the key again, with other options.
        keyless |= {name for name in result.logins if name.startswith(JUMP_HOST)}
    all_logins = list_logins(fleet, service.jobs)  # a service that starts jobs also needs the logins for jobs
    logins = {name: node for name, node in all_logins.items() if name in keyless}

    untrusted: list[Node] = []
    # `errors` has each login's error by name, or "" where the key was added. It is empty if nothing was tried.
    errors = offer_key(fleet, logins, interactive, on_untrusted=untrusted.append)
    for name, node in logins.items():
        if node in untrusted:
            result.logins[name] = TrialLogin("untrusted", errors[name])

    with_key = [name for name, error in errors.items() if not error]
    if with_key:
        second_result = run_trial(service, only=with_key)  # the others would be rejected again
        result.logins = result.logins | second_result.logins
        result.error = second_result.error


def _report_logins(fleet: FleetCore, service: Service, result: TrialResult) -> None:
    """Say where the service can log in, and which nodes could not be tested."""
    working = result.select("ok")
    if working:
        output.note(f"login: {service.name} can log in to {fold(working)}")
    if fleet.settings.ssh.host_keys == "accept-new":
        output.note(f"{service.name} also accepts the host keys of new nodes")
    down = result.select("down")
    if down:
        reason = result.logins[down[0]].reason
        output.warning(
            f"login not tested, because unreachable: {fold(down)} ({reason}); fix: repeat this command later"
        )


def _report_receivers(service: Service, result: TrialResult, was_sent: bool) -> None:
    """Say where alerts go. `was_sent` says whether the trial has sent a test message."""
    for label, error in result.receivers.items():
        if not error:
            output.note(f"alerts: sent a test message to {label}" if was_sent else f"alerts: {label}, not tested")
    if service.mails and not result.receivers:  # `mails` means that cron mails the service's output
        output.note("alerts: only cron's mail, which is not tested; for your phone, add --notify URL")


def _has_receiver(settings: NotifySettings) -> bool:
    """Whether a URL is stored that gets all alerts. A URL with a tag gets only escalations or heartbeats."""
    return settings.path.exists() and any(not receiver.tag for receiver in services.read_services(settings))


def _ask_url(service: Service) -> str:
    """Ask where alerts should go, until the answer is a valid URL. Return "" if the user skips it."""
    output.note(_CHOICES)
    question = "URL (Enter for cron's mail):" if service.mails else "URL (Enter to skip):"
    while True:
        # With `echo`, this is an ordinary prompt that shows what is typed. It gives None for an empty answer.
        answer = run(prompts.read_secret(question, echo=True)) or ""
        url = answer.strip()
        if not url:
            return ""
        try:
            return services.parse_url(url)
        except UsageError as error:
            output.warning(str(error))
