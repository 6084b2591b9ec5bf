"""Tell a job what git says here: a repository with the commit's history, its tags and the index, but no remotes, settings or hooks.

Of file contents, it has only the current ones, up to a limit. That is enough for `git describe --dirty` and setuptools-scm.
The functions block, and raise InputError if git fails.
"""

from __future__ import annotations

import hashlib
import os
import shutil
from collections.abc import Collection, Container, Iterable
from itertools import accumulate
from pathlib import Path

from ..staging.ignore import find_repository, run_git
from .record import ProjectRecord, hash_path

_MAX_COMMITS = 20_000
_MAX_CONTENT_BYTES = 16 << 20
_SUBMODULE_MODE = "160000"
_REFUSE_UPDATE = (
    "!echo 'gridtui: a job has only the current commit; fix: git submodule update on your machine' >&2; false"
)
_SETTINGS = r"^core\.(filemode|autocrlf|eol)$"


def describe_commit(folder: str) -> tuple[str, bool]:
    """Return the commit, if any, and whether tracked files differ from it."""
    if not shutil.which("git") or not find_repository(Path(folder)):
        return "", False
    # A repository that a job has delivered could name any program as a filter.
    filters = _list(folder, "config", "--local", "--includes", "--name-only", "--get-regexp", r"^filter\.")
    options = [word for name in filters for word in ("-c", f"{name}=")]
    lines = _list(folder, *options, "status", "--porcelain=2", "--branch", "-uno", "--ignore-submodules=dirty")
    commit = lines[0].split()[-1] if lines else ""
    return ("", False) if commit in ("", "(initial)") else (commit, any(line[0] != "#" for line in lines))


def prepare(
    root: str,
    prefix: str,
    sent: Container[str],
    record: ProjectRecord,
    secrets: Collection[str] = (),
    secret_names: Collection[str] = (),
) -> Path | None:
    """Return the directory that the job gets as `.git`. It is rebuilt only if git's answers have changed.

    `prefix` is the path of a submodule, with which its names in `sent` begin. The repository gets no version of
    the files `secrets`, nor of any file with a base name in `secret_names`: only git may still have its secret.
    """
    if not shutil.which("git") or (listing := run_git(root, ["ls-files", "-zst"])) is None:
        return None
    index = [record.split("\t", 1) for record in os.fsdecode(listing).split("\0")[:-1]]
    # Without this mark, git would take them for deleted.
    skipped = {
        name
        for about, name in index
        if prefix + name not in sent and (about[0] == "S" or os.path.lexists(f"{root}/{name}"))
    }
    skipped.update(secrets)

    def is_withheld(name: str) -> bool:
        """After `git rm --cached`, only the commit has the name."""
        return name in skipped or (prefix + name not in sent and os.path.lexists(f"{root}/{name}"))

    references = _list(root, "show-ref", "--head", "--tags")
    branch = "".join(_list(root, "symbolic-ref", "-q", "HEAD"))
    linked = [name for about, name in index if about.split()[1] == _SUBMODULE_MODE]
    submodules = [name for name in linked if os.path.exists(f"{root}/{name}/.git")]
    answers = sorted(skipped), sorted(secret_names), references, branch, submodules
    key = hashlib.sha256(listing + os.fsencode(repr(answers))).hexdigest()
    directory = record.directory / "git" / hash_path(prefix) / "repository"
    stamp = directory.with_name(key)
    if not stamp.exists():
        shutil.rmtree(directory.parent, ignore_errors=True)
        commit = next((line.split()[0] for line in references if line.endswith(" HEAD")), "")
        _create_repository(root, directory, commit, branch)
        _write_index(root, directory, index, skipped)
        _forbid_updates(root, directory, submodules)
        if commit:
            _add_history(root, directory, commit)
            versions = [(name, about.split()[2]) for about, name in index if name not in skipped]
            versions += [(name, blob) for name, blob in _list_replaced(root, commit) if not is_withheld(name)]
            blobs = [blob for name, blob in versions if os.path.basename(name) not in secret_names]
            _add_tree(root, directory, commit, blobs)
        stamp.touch()
    return directory


def _create_repository(root: str, directory: Path, commit: str, branch: str) -> None:
    for name in ("objects/pack", "refs/heads", "refs/tags"):
        (directory / name).mkdir(parents=True)
    settings = [
        line.removeprefix("core.").replace(" ", " = ") for line in _list(root, "config", "--get-regexp", _SETTINGS)
    ]
    if commit:
        settings.append(f"abbrev = {len(_list(root, 'rev-parse', '--short', commit)[0])}")
    is_sha256 = _list(root, "config", "extensions.objectFormat") == ["sha256"]
    settings += ["repositoryFormatVersion = 1", "[extensions]", "objectFormat = sha256"] * is_sha256
    _write_lines(
        directory / "config",
        ["[core]", "repositoryFormatVersion = 0", *settings, "[gc]", "auto = 0", "[submodule]", "active = ."],
    )
    _write_lines(directory / "gridtui", ["A partial copy for one job. Changes do not reach the original."])
    _write_lines(directory / "HEAD", [f"ref: {branch}" if branch else commit])
    if branch and commit:
        (directory / branch).parent.mkdir(parents=True, exist_ok=True)
        _write_lines(directory / branch, [commit])


def _forbid_updates(root: str, directory: Path, submodules: Collection[str]) -> None:
    """Make `git submodule update` fail where it needs another commit. It would empty the submodule, and report success."""
    if not submodules:
        return
    listing = run_git(root, ["config", "-z", "--file", ".gitmodules", "--get-regexp", r"^submodule\..*\.path$"])
    for record in os.fsdecode(listing or b"").split("\0"):
        setting, _, path = record.partition("\n")
        if path in submodules:
            update = f"{setting.removesuffix('.path')}.update"
            run_git(root, ["config", "--file", str(directory / "config"), update, _REFUSE_UPDATE])


def _write_index(root: str, directory: Path, index: Iterable[list[str]], skipped: set[str]) -> None:
    """The node has no filters, such as that of git-lfs, so those files are marked too."""
    names = _join(name for _, name in index)
    answers = os.fsdecode(run_git(root, ["check-attr", "-z", "--stdin", "filter"], names) or b"").split("\0")
    filtered = {name for name, value in zip(answers[::3], answers[2::3], strict=False) if value != "unspecified"}
    merged = {name for about, name in index if about.endswith(" 0")}
    command = [f"--git-dir={directory}", f"--work-tree={root}", "update-index", "-z"]
    run_git(root, [*command, "--index-info"], _join(f"{about[2:]}\t{name}" for about, name in index))
    run_git(root, [*command, "--skip-worktree", "--stdin"], _join(sorted((skipped | filtered) & merged)))


def _add_history(root: str, directory: Path, commit: str) -> None:
    parents = {
        words[0]: words[1:]
        for words in map(str.split, _list(root, "rev-list", "--parents", f"-{_MAX_COMMITS}", commit))
    }
    boundary = [name for name in parents if not all(parent in parents for parent in parents[name])]
    shallow = Path(root, _list(root, "rev-parse", "--git-path", "shallow")[0])
    if shallow.exists():
        boundary += parents.keys() & shallow.read_text("ascii").split()
    if boundary:
        _write_lines(directory / "shallow", boundary)
    tags = [
        words
        for words in map(
            str.split, _list(root, "for-each-ref", "--format=%(refname) %(objectname) %(*objectname)", "refs/tags")
        )
        if words[-1] in parents
    ]
    _write_lines(directory / "packed-refs", [f"{words[1]} {words[0]}" for words in tags])
    _add_objects(root, directory, [*parents, *(words[1] for words in tags)])


def _list_replaced(root: str, commit: str) -> list[tuple[str, str]]:
    """Return the name and the committed content of each file whose change is staged."""
    staged = os.fsdecode(run_git(root, ["diff-index", "--cached", "--raw", "-z", commit]) or b"").split("\0")
    return [(name, about.split()[2]) for about, name in zip(staged[::2], staged[1::2], strict=False)]


def _add_tree(root: str, directory: Path, commit: str, blobs: Iterable[str]) -> None:
    """Add the commit's folders, and the smallest of the contents `blobs`."""
    trees = [line.split()[2] for line in _list(root, "ls-tree", "-r", "-d", commit) if line.split()[1] == "tree"]
    names = "".join(f"{name}\n" for name in set(blobs)).encode()
    objects = map(str.split, os.fsdecode(run_git(root, ["cat-file", "--batch-check"], names) or b"").splitlines())
    sizes = sorted((int(words[2]), words[0]) for words in objects if words[1] == "blob")
    totals = accumulate(size for size, _ in sizes)
    small = [name for (_, name), total in zip(sizes, totals, strict=True) if total <= _MAX_CONTENT_BYTES]
    _add_objects(root, directory, [*_list(root, "rev-parse", f"{commit}^{{tree}}"), *trees, *small])


def _add_objects(root: str, directory: Path, names: Iterable[str]) -> None:
    listing = "".join(f"{name}\n" for name in names).encode()
    pack = run_git(root, ["pack-objects", "--quiet", "--stdout", "--window=0"], listing)
    run_git(root, [f"--git-dir={directory}", "index-pack", "--stdin"], pack or b"")


def _list(folder: str, *arguments: str) -> list[str]:
    return os.fsdecode(run_git(folder, arguments) or b"").split("\n")[:-1]


def _join(records: Iterable[str]) -> bytes:
    return b"".join(os.fsencode(record) + b"\0" for record in records)


def _write_lines(path: Path, lines: Iterable[str]) -> None:
    path.write_bytes(os.fsencode("".join(f"{line}\n" for line in lines)))
