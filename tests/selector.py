"""Which test modules belong to a changed file, and in which order CI runs them.

Paths are relative to the repository.
"""

import re
import subprocess
import zlib
from collections import Counter
from functools import cache
from pathlib import Path

ROOT = Path(__file__).parents[1]
SMOKE = (
    "tests/lab/test_smoke.py",
    "tests/lab/test_kernel_smoke.py",
    "tests/lab/test_unattended_walk.py",
    "tests/compat/test_state.py",
    "tests/compat/test_surface.py",
    "tests/tui/test_random_walk.py",
)
RECENT = 24 * 3600
"""Seconds before the newest commit in which a commit counts as recent."""

TOPICS = {
    r"gridtui/jobs/sandbox/|playbooks/roles/(policy|sandbox)\b": "lab/test_kernel",
    r"playbooks/(roles/)?base\b": "node_setup logins sudoers provision",
    r"playbooks/(roles/)?(firewall|mesh)\b": "network_access",
    r"playbooks/(roles/)?(gossip|policy)\b": "lab/test_owners",
    r"playbooks/(roles/)?(ids|updates|sandbox)\b": "node_setup",
    r"playbooks/(roles/)?reboot\b": "updates",
    (
        r"playbooks/(roles/)?users\b"
        r"|gridtui/(ops/(updates|space|accounts|upgrade|reboots)|tui/maintenance|inventory/become)"
    ): "test_week",
    r"gridtui/(cli|fleet|ops)/": "recorded operations/",
    r"playbooks/(roles/)?ssh\b": "lab/test_sshd logins",
    r"playbooks/(roles/)?visibility\b|gridtui/monitor/(probes/)?commands": "blind_spots",
    r"playbooks/roles/guard/": "late sshd.py firewall",
    r"playbooks/": "test_role guarded_roles catalogue rack odd_nodes",
    r"gridtui/(\w+\.py|\w+/__init__|cli/|fleet/|_base/compat)": "compat/",
    r"playbooks/roles/reboot/files/gpus": "test_gpus",
    r"gridtui/monitor/attestation/": "quote lab/test_owners",
    r"gridtui/(ops/audit|inventory/discovery)/": "lab/test_owners",
    r"gridtui/servers/browser/": "serve.py",
    r"gridtui/servers/exporter/": "export",
    r"gridtui/jobs/": "workspace unattended engines/ verify policy examples lab/test_runner lab/test_staging sandboxes",
    r"gridtui/jobs/engines/": "slurm htcondor kubernetes",
    r"gridtui/(monitor|ping)/": "test_check faults/ watch hosts distributions",
    r"gridtui/monitor/notify/": "watch",
    r"gridtui/playbooks/": "warm lab/test_guard late rack differential setups",
    r"gridtui/provision/": "contact logins python_example",
    r"gridtui/push/": "broadcast",
    r"gridtui/ssh/(hostkeys|keys|login)|gridtui/cli/commands/(logs|posture)": "lab/test_fixes",
    r"gridtui/monitor/recorder/": "history replay",
    r"gridtui/sim/": "demo",
    r"gridtui/ssh/": "refused_logins every_command faults/ system_logins second_factor",
    r"gridtui/tui/": "every_screen hostile dashboard demo test_day",
    r"gridtui/(servers|_base)/watch": "watch test_units",
    r"gridtui/cli/": "every_command",
    r"docs/examples/": "sync python_example",
    r"(docs/|[^/]*\.md)": "manual reference readme",
    r"(pyproject.toml|requirements.lock|gridtui/(py.typed|__))": "wheel imports libraries",
    r"(Makefile|\.ci/|tests/\w+\.(sh|json))": "tiers needs",
}
"""Where names do not tell: the start of a changed path, and parts of the paths of its test modules."""

_NAMELESS = {"gridtui", "test", "py", "sh", "yml", "md", "init", "main"}
_SHELL_CODE = re.compile(r"\A#!/bin/sh|>/dev/null|\$\(|printf |; (then|do)\b|\besac\b")


@cache
def list_modules():
    return tuple(sorted(str(path.relative_to(ROOT)) for path in ROOT.glob("tests/**/test_*.py")))


@cache
def find_modules(path):
    """Return the test modules for a changed path, each with a score: the higher, the more it is about that path."""
    if path in list_modules():
        return Counter({path: 10})
    scores = Counter()
    file = Path(path)
    is_role = path.startswith("playbooks/roles/")  # only its name counts, and the role `ssh` is not tests/ssh/
    words = _split_words(file.parts[2] if is_role else path)
    parts = [part for pattern, parts in TOPICS.items() if re.match(pattern, path) for part in parts.split()]
    if not path.startswith("tests/"):
        for module in list_modules():
            shared = words & _split_words(module.rpartition("/")[2] if is_role else module)
            scores[module] += 3 * len(shared) + 2 * any(part in module for part in parts)
    elif file.name == "conftest.py" or file.suffix != ".py":  # fixtures and data serve the nearest folder with tests
        folder = _find_test_folder(file)
        for module in list_modules():
            is_named = module.rpartition("/")[2].removesuffix(".py") in file.parts  # as by a snapshot's folder
            scores[module] += module.startswith(folder) + 3 * is_named
    if file.suffix == ".py":
        name = ".".join(file.with_suffix("").parts).removesuffix(".__init__")
        scores.update(module for module in list_modules() if name in _list_imports(module))
    return +scores


def order_modules(commits, durations, day):
    """Return all modules in CI's order. `commits` are lists of changed paths, newest first."""
    ranks = {}
    for age, paths in enumerate(commits):
        for scores in filter(None, map(find_modules, paths)):
            best = max(scores.values())
            for module, score in scores.items():
                # The closest modules of every change come before the distant ones of the newest.
                rank = score < 0.7 * best, age, -score / best, durations.get(module, 0)
                ranks[module] = min(rank, ranks.get(module, rank))
    order = [*SMOKE, *sorted(ranks, key=ranks.get)]
    # Each day of the week begins with another seventh. The checksum spreads the lab's modules over all days.
    shuffled = sorted(list_modules(), key=lambda module: zlib.crc32(module.encode()))
    start = day.weekday() * len(shuffled) // 7
    return list(dict.fromkeys(order + shuffled[start:] + shuffled[:start]))


def is_node_script(path):
    """Whether nodes run shell code from this file. Some of it is in Python strings."""
    file = ROOT / path
    if not path.startswith(("gridtui/", "playbooks/")) or file.suffix not in (".sh", ".py", "") or not file.is_file():
        return False
    return file.suffix == ".sh" or bool(_SHELL_CODE.search(file.read_text("utf-8", "replace")))


def list_changes(commit):
    """Return the paths that differ from a commit, with the uncommitted ones."""
    changed = _git("diff", "--name-only", "--no-renames", "--end-of-options", commit, "--")
    return changed + _git("ls-files", "--others", "--exclude-standard")


def list_recent_commits():
    """Return the changed paths of each recent commit, newest first. Uncommitted changes are the newest."""
    since = int(_git("log", "-1", "--format=%ct")[0]) - RECENT
    commits = [list_changes("HEAD")]
    for line in _git("log", f"--since=@{since}", "--name-only", "--no-renames", "--format=tformat:/"):
        if line == "/":
            commits.append([])
        else:
            commits[-1].append(line)
    return commits


def _git(*words):
    done = subprocess.run(["git", "-c", "core.quotePath=off", *words], cwd=ROOT, capture_output=True, text=True)
    if done.returncode:
        raise SystemExit(f"cannot list the changed files: {done.stderr.strip().splitlines()[0]}")
    return [line for line in done.stdout.splitlines() if line]


@cache
def _split_words(path):
    """`jobs` and `job` are one word, and so are `sandboxes` and `sandbox`."""
    return {re.sub(r"(?<=x)es$|s$", "", word) for word in re.findall("[a-z0-9]+", path)} - _NAMELESS


def _find_test_folder(file):
    return next(
        f"{folder}/" for folder in file.parents if any(name.startswith(f"{folder}/") for name in list_modules())
    )


@cache
def _list_imports(module):
    """Return the dotted names of all that a module imports, directly or through the tests' own helpers."""
    names = set()
    waiting = [module]
    while waiting:
        file = Path(waiting.pop())
        imports = re.findall(r"from (\.*)([\w.]*) import (\([^)]*|.*)", (ROOT / file).read_text("utf-8"))
        for dots, package, members in imports:
            package = ".".join(filter(None, (*(file.parents[len(dots) - 1].parts if dots else ()), package)))
            for name in {package, *(f"{package}.{member}" for member in re.findall(r"\w+", members))} - names:
                names.add(name)
                if name.startswith("tests.") and (ROOT / (helper := name.replace(".", "/") + ".py")).exists():
                    waiting.append(helper)
    return names
