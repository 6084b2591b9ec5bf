"""`gridtui notify`: test the notification services, and list or retry undelivered messages.

The outbox sends the messages, and keeps those that a service has not accepted yet.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from ...errors import UsageError
from .. import exits, output
from ..base import CliContext, as_json, format_timestamp, run, subcommand

if TYPE_CHECKING:
    from ...monitor.notify import Outbox


@subcommand("notify")
@click.option("--test", is_flag=True, help="Send a test message to every service.")
@click.option("--dry-run", is_flag=True, help="Check the nodes and print what would be sent now.")
@click.option("--retry", is_flag=True, help="Send the undelivered messages now.")
@as_json
def command(context: CliContext, test: bool, dry_run: bool, retry: bool, as_json: bool) -> int:
    """List the messages that a service has not accepted yet.

    Services are Apprise URLs in `notify.conf`, in the configuration directory. The exit status is 1 if a message is
    undelivered.
    """
    from ...monitor.notify import Outbox

    actions = [test, dry_run, retry or as_json]  # --retry and --json go together
    if actions.count(True) > 1:
        raise UsageError("cannot combine --test or --dry-run with other options")

    outbox = Outbox(context.settings().notify, dry_run=dry_run)
    outbox.require_services()
    if test:
        return _send_tests(outbox)
    if dry_run:
        return _preview(context, outbox)
    if retry:
        outbox.deliver(now=True)  # without the pause that follows a failure
    return _list_pending(outbox, as_json)


def _send_tests(outbox: Outbox) -> int:
    """Send a test message to every service, print each result, and return the exit status."""
    from ...monitor.notify.services import send_test

    status = exits.OK
    for service in outbox.services:
        error = send_test(service, outbox.settings.timeout)
        if error:
            output.data(f"{service.label}: {error}")
            status = exits.FAILED
        else:
            output.data(f"{service.label}: sent")
    return status


def _preview(context: CliContext, outbox: Outbox) -> int:
    """Check the nodes, and print the messages that would be sent. `outbox` must be in dry-run mode."""
    from ...monitor.notify.live import add_report

    fleet = context.prompting_fleet()
    report = run(fleet.queries.check(keep=False, _alone=True))  # the result is not stored
    messages = add_report(outbox, fleet.inventory, report)
    for message in messages:
        receivers = ", ".join(service.label for service in outbox.list_receivers(message))
        output.data(f"To: {receivers}\nTitle: {message.title}\n\n{message.body}\n\n")
    if not messages:
        output.note("nothing would be sent now: no change since the last message, quiet hours, or the rate limit")
    return exits.OK


def _list_pending(outbox: Outbox, as_json: bool) -> int:
    """Print each undelivered message, once for each service that lacks it. Return the exit status.

    A note counts the changes that are held back, and are therefore not in any message yet.
    """
    from ...monitor.notify.alerts import list_unsent_changes
    from ...monitor.notify.outbox import ServiceFailure

    state = outbox.read()
    pending = []
    for message in state.messages:
        for service in outbox.list_receivers(message):
            failure = state.failures.get(service.id, ServiceFailure())  # empty for a service that has not failed
            pending.append((message, service.label, failure))

    if as_json:
        entries = [
            {
                "id": message.id,
                "time": message.time,
                "service": label,
                "title": message.title,
                "attempts": failure.attempts,
                "error": failure.error,
            }
            for message, label, failure in pending
        ]
        output.document({"schema": 1, "pending": entries}, ascii_only=True)
    elif pending:
        rows = [
            (str(message.id), format_timestamp(message.time), label, message.title, failure.error)
            for message, label, failure in pending
        ]
        output.table(("ID", "TIME", "SERVICE", "TITLE", "ERROR"), rows)
    else:
        output.note("no undelivered messages")

    changed_problems = sum(len(list_unsent_changes(problems)) for problems in state.problems.values())
    other_news = len(state.events)  # such as reboots and ended jobs
    held = changed_problems + other_news
    if held:
        output.note(f"changes that wait for the end of quiet hours or of the rate limit: {held}")
    return exits.FAILED if pending else exits.OK
