"""The examples and option groups in `--help`, and the brief help of `-h`."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence

import click

_EXAMPLES = {
    "check": ("check", "check @web --warn disk=80", "check --changed"),
    "du": ("du -w gpu1", "du -w 'disk>90' --sudo", "du -w gpu1 /home"),
    "exec": ("exec -b -- uname -r", "exec -w @web --batch 1,100% --sudo -- systemctl restart app"),
    "gpus": ("gpus --free", "gpus --format html > gpus.html"),
    "job submit": (
        "job submit --wait -- hostname",
        "job submit --array 1-250 --input scene.blend --output '*.png' ./frame.sh",
        "job submit -f jobs.yaml",
    ),
    "logs": ("logs @web -u nginx -f", "logs web1 --file /var/log/app.log --since 1h"),
    "playbook run": (
        "playbook run firewall --dry-run --diff",
        "playbook run site.yml -w @web",
        "playbook run firewall --undo",
    ),
    "provision": ("provision 'new[01-20]' --user root --ask-password",),
    "pull": ("pull -w @web /var/log/app.log logs/",),
    "push": ("push -w @web site/ /srv/www/", "push --dry-run --delete site/ /srv/www/"),
    "reboot": ("reboot reboot=1", "reboot @gpu --when-free"),
    "run": (
        "run --gpus 1 -- python train.py",
        "run --nodes 2 --gpus 4 -- torchrun train.py",
        "run --port 8888 -- jupyter lab",
        "run --idle --checkpoint model.pt ./train.sh",
    ),
    "silence": ("silence @db --for 2h --why 'new disks'",),
    "sleep": ("sleep @render", "sleep --off gpu1"),
    "ssh": ("ssh web1",),
    "uninstall": ("uninstall --dry-run", "uninstall gpu3"),
    "updates": ("updates", "updates --apply --security", "updates @gpu --apply --reboot"),
    "wake": ("wake @render", "wake state=asleep"),
}

_JOB_GROUPS = {
    "Nodes and resources": "where nodes mpi cpus memory gpus gpu-id gpu-memory disk wall licence pack",
    "Files": "input late-inputs output into project data fresh delete sync checkpoint log output-limit",
    "Environment": "env secret secret-file user tty stdin requirements sandbox network image mount",
    "Many jobs": "array each grid at-once after hold priority retries",
    "Idle machines": "idle idle-after idle-load idle-hours idle-battery idle-freeze idle-evict idle-grace",
    "Verification": "verify verify-with verify-sample",
    "Slurm, HTCondor and Kubernetes": "engine engine-option",
}
"""The sections in the help of commands that submit jobs, each with the names of its options."""
_GROUPS = {
    "Nodes": "where except limit",
    "Sources": "unit file container priority since lines",
    "Files": "filter include exclude delete yes-delete allow-lockout chmod chown sparse hard-links checksum",
    "Tasks and variables": "extra tags skip-tags start-at-task skip-matching strategy",
    "Login and sudo": (
        "user key ask-password password-fd host-keys fingerprints sudo become become-method ask-become-pass "
        "become-password-fd vault-id vault-password-file ask-vault-pass"
    ),
    "Speed and limits": (
        "fanout forks batch max-failures timeout timeout-all wait bwlimit bwlimit-all compress whole-file via sftp"
    ),
    "Rollback": "confirm-within no-confirm",
}
"""The sections in the help of the other commands."""
_MIN_OPTIONS_TO_GROUP = 18
"""A command with fewer options lists them in one section."""
_AFTER_FIRST_CLAUSE = r"([:;] |\. [A-Z ]).*"
"""Everything from the first colon or semicolon, or from the end of the first sentence."""


def format_brief_help(ctx: click.Context, flags: Sequence[str], hidden: frozenset[str]) -> str:
    """Return the text of `-h`, which fits one screen: the command's summary, an example, and its common options.

    `flags` are those options, such as `--gpus`. Each gets only the first clause of its help. The spellings of options
    in `hidden` are left out.
    """
    formatter = ctx.make_formatter()
    ctx.command.format_usage(ctx, formatter)
    formatter.write_paragraph()
    formatter.write_text(ctx.command.get_short_help_str(limit=200))
    write_examples(ctx, formatter, most=1)

    rows_by_flag = {}
    for option, row in _describe_options(ctx, hidden):
        for flag in option.opts:
            rows_by_flag[flag] = row
    brief_rows = []
    for flag in flags:
        names, text = rows_by_flag[flag]
        brief_rows.append((names, re.sub(_AFTER_FIRST_CLAUSE, ".", text)))

    with formatter.section("Common options"):
        formatter.write_dl(brief_rows)
    return f"{formatter.getvalue()}\nFor all options, run `{ctx.command_path} --help`."


def write_examples(ctx: click.Context, formatter: click.HelpFormatter, most: int | None = None) -> None:
    """Write the command's examples, if it has any. `most` limits their number."""
    _program, _, command_name = ctx.command_path.partition(" ")
    examples = _EXAMPLES.get(command_name)
    if examples:
        with formatter.section("Example" if most == 1 else "Examples"):
            for example in examples[:most]:
                formatter.write(f"  gridtui {example}\n")


def write_options(ctx: click.Context, formatter: click.HelpFormatter, hidden: frozenset[str]) -> None:
    """List the options, in sections if there are many. The spellings in `hidden` are left out."""
    groups = _choose_groups(ctx)
    titles_by_flag = {}
    for title, names in groups.items():
        for name in names.split():
            titles_by_flag[f"--{name}"] = title
    if _has_flag(ctx, "--grep"):  # the command searches logs
        titles_by_flag.pop("--exclude", None)  # here it excludes lines, not files

    sections: dict[str, list[tuple[str, str]]] = {title: [] for title in ("Options", *groups)}
    for option, row in _describe_options(ctx, hidden):
        titles = [titles_by_flag[flag] for flag in option.opts if flag in titles_by_flag]
        title = titles[0] if titles else "Options"
        sections[title].append(row)

    for title, rows in sections.items():
        if rows:
            with formatter.section(title):
                formatter.write_dl(rows)


def _choose_groups(ctx: click.Context) -> dict[str, str]:
    """Return the sections for the command's options; none if it has only a few."""
    if len(_list_options(ctx)) < _MIN_OPTIONS_TO_GROUP:
        return {}
    submits_jobs = _has_flag(ctx, "--cpus")
    return _JOB_GROUPS if submits_jobs else _GROUPS


def _list_options(ctx: click.Context) -> list[click.Option]:
    return [parameter for parameter in ctx.command.get_params(ctx) if isinstance(parameter, click.Option)]


def _has_flag(ctx: click.Context, flag: str) -> bool:
    return any(flag in option.opts for option in _list_options(ctx))


def _describe_options(ctx: click.Context, hidden: frozenset[str]) -> Iterator[tuple[click.Parameter, tuple[str, str]]]:
    """Yield each option with its row in the help: its names without the `hidden` spellings, and its text."""
    for option in _list_options(ctx):
        record = option.get_help_record(ctx)
        if record:  # None for a hidden option
            names, text = record
            shown_names = [name for name in names.split(", ") if name not in hidden]
            yield option, (", ".join(shown_names), text)
