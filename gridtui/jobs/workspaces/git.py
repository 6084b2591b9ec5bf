"""Build a small git repository for a job, so that git gives the same answers on the node as here.

It has the commit's history, its tags and the index, but no remotes or hooks, and hardly any settings. Of file contents,
it has only the current ones, up to a limit. That is enough for `git describe --dirty` and setuptools-scm.

In the functions, `root` is the user's working tree, and `directory` is the new repository. They block, and raise
InputError if git fails.

A *blob* is git's object for one version of a file, and is named by its hash. git does not look at a file that is marked
*skip-worktree*, and takes it for unchanged.
"""

from __future__ import annotations

import hashlib
import os
import shutil
from collections.abc import Collection, Container, Iterable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from ..staging.ignore import find_repository, run_git
from ..staging.model import InputEntry, InputFile
from .record import ProjectRecord, hash_path

_MAX_COMMITS = 20_000
_MAX_CONTENT_BYTES = 16 << 20
_SUBMODULE_MODE = "160000"
"""The mode of a submodule in git's index."""
_REFUSE_UPDATE = (
    "!echo 'gridtui: a job has only the current commit; fix: git submodule update on your machine' >&2; false"
)
_SETTINGS = r"^core\.(filemode|autocrlf|eol)$"
"""The settings that are copied, because they decide whether a file counts as changed."""


class _IndexEntry(NamedTuple):
    """A file in git's index, as `git ls-files -st` prints it."""

    tag: str
    """`S` if the file is marked skip-worktree."""
    mode: str
    blob: str
    stage: str
    """`0` unless the file has a merge conflict."""
    name: str


def describe_commit(folder: str) -> tuple[str, bool]:
    """Return the current commit or "", and whether tracked files differ from it."""
    if not shutil.which("git") or not find_repository(Path(folder)):
        return "", False

    # A repository that a job has delivered could name any program as a filter, so turn them all off.
    options = []
    for name in _read_git_lines(folder, "config", "--local", "--includes", "--name-only", "--get-regexp", r"^filter\."):
        options += ["-c", f"{name}="]

    # Untracked files do not count as changes, and neither do edits inside a submodule.
    left_out = ["-uno", "--ignore-submodules=dirty"]
    lines = _read_git_lines(folder, *options, "status", "--porcelain=2", "--branch", *left_out)

    # The first line is `# branch.oid COMMIT`. In a repository without commits, it is `# branch.oid (initial)`.
    commit = lines[0].split()[-1] if lines else ""
    if commit in ("", "(initial)"):
        return "", False
    changed_files = [line for line in lines if not line.startswith("#")]
    return commit, bool(changed_files)


def prepare(
    root: str,
    prefix: str,
    sent: Mapping[str, InputEntry],
    record: ProjectRecord,
    secrets: Collection[str] = (),
    secret_names: Collection[str] = (),
) -> Path | None:
    """Return the directory that the job gets as `.git`, or None without git or a repository.

    The directory is kept with the project's `record`, and rebuilt only if git's answers have changed. `sent` has the
    files that the job gets, by name. `prefix` is the path of a submodule, such as `lib/`, with which its names in
    `sent` begin. It is "" for the project's own repository.

    The repository gets no version of the files `secrets`. Nor does it get one of any file whose base name is in
    `secret_names`, because a version in git may have a secret that is no longer in the working tree.
    """
    listing = run_git(root, ["ls-files", "-zst"]) if shutil.which("git") else None
    if listing is None:
        return None
    index = _parse_index(listing)
    skipped = _find_unsent(root, index, prefix, sent).union(secrets)

    references = _read_git_lines(root, "show-ref", "--head", "--tags")
    branch = "".join(_read_git_lines(root, "symbolic-ref", "-q", "HEAD"))  # "" for a detached HEAD
    all_submodules = [entry.name for entry in index if entry.mode == _SUBMODULE_MODE]
    submodules = [name for name in all_submodules if os.path.exists(f"{root}/{name}/.git")]  # those checked out

    # The stamp is an empty file beside the repository. Its name is a hash of all that the repository was built from.
    answers = sorted(skipped), sorted(secret_names), references, branch, submodules
    directory = record.directory / "git" / hash_path(prefix) / "repository"
    stamp = directory.with_name(hashlib.sha256(listing + os.fsencode(repr(answers))).hexdigest())
    if stamp.exists():
        return directory

    def is_withheld(name: str) -> bool:
        """Whether the job must not get the committed version of a file, because the file itself stays here."""
        if name in skipped:
            return True
        # After `git rm --cached`, a file is no longer in the index, and so not in `skipped`. It may stay here too.
        return prefix + name not in sent and os.path.lexists(f"{root}/{name}")

    shutil.rmtree(directory.parent, ignore_errors=True)
    commit = _find_head(references)
    _create_repository(root, directory, commit, branch)
    _write_index(root, directory, index, skipped)
    _forbid_updates(root, directory, submodules)
    if commit:
        _add_history(root, directory, commit)
        staged = [(entry.name, entry.blob) for entry in index if entry.name not in skipped]
        staged = _drop_largest(staged, prefix, sent)
        # After `git add`, a file has one version in the index and another in the commit. `git diff` needs both.
        committed = [(name, blob) for name, blob in _list_replaced(root, commit) if not is_withheld(name)]
        blobs = [blob for name, blob in staged + committed if os.path.basename(name) not in secret_names]
        _add_tree(root, directory, commit, blobs)
    stamp.touch()
    return directory


def _parse_index(listing: bytes) -> list[_IndexEntry]:
    """Parse the output of `git ls-files -zst`. Each record is `TAG MODE BLOB STAGE`, a tab, the name, and NUL."""
    entries = []
    for line in os.fsdecode(listing).split("\0")[:-1]:
        fields, name = line.split("\t", 1)
        tag, mode, blob, stage = fields.split()
        entries.append(_IndexEntry(tag, mode, blob, stage, name))
    return entries


def _find_unsent(root: str, index: Iterable[_IndexEntry], prefix: str, sent: Container[str]) -> set[str]:
    """Return the tracked files that the job does not get, although the user has not deleted them.

    They must be marked skip-worktree, or git on the node would take them for deleted.
    """
    names = set()
    for entry in index:
        if prefix + entry.name in sent:
            continue
        is_skip_worktree = entry.tag == "S"
        if is_skip_worktree or os.path.lexists(f"{root}/{entry.name}"):
            names.add(entry.name)
    return names


def _find_head(references: Iterable[str]) -> str:
    """Return the commit of HEAD from the lines of `git show-ref`, or "" if there is no commit yet."""
    for line in references:
        if line.endswith(" HEAD"):
            return line.split()[0]
    return ""


def _create_repository(root: str, directory: Path, commit: str, branch: str) -> None:
    """Create a repository with settings and HEAD, but no objects. `commit` and `branch` may be empty."""
    for name in ("objects/pack", "refs/heads", "refs/tags"):
        (directory / name).mkdir(parents=True)

    config = ["[core]", "repositoryFormatVersion = 0"]
    for line in _read_git_lines(root, "config", "--get-regexp", _SETTINGS):  # such as `core.filemode true`
        setting = line.removeprefix("core.").replace(" ", " = ")
        config.append(setting)
    if commit:
        # With fewer objects, git would choose a shorter abbreviation.
        short_commit = _read_git_lines(root, "rev-parse", "--short", commit)[0]
        config.append(f"abbrev = {len(short_commit)}")
    if _read_git_lines(root, "config", "extensions.objectFormat") == ["sha256"]:
        # Extensions need the format version 1. If a setting occurs twice, git uses the last value.
        config += ["repositoryFormatVersion = 1", "[extensions]", "objectFormat = sha256"]
    # Never collect garbage, and let all submodules count as initialised.
    config += ["[gc]", "auto = 0", "[submodule]", "active = ."]
    _write_lines(directory / "config", config)

    note_for_people = "A partial copy for one job. Changes do not reach the original."
    _write_lines(directory / "gridtui", [note_for_people])
    _write_lines(directory / "HEAD", [f"ref: {branch}" if branch else commit])
    if branch and commit:
        (directory / branch).parent.mkdir(parents=True, exist_ok=True)
        _write_lines(directory / branch, [commit])


def _forbid_updates(root: str, directory: Path, submodules: Collection[str]) -> None:
    """Make `git submodule update` fail on the node if it needs another commit.

    It would otherwise empty the submodule, and report success. `submodules` has their paths.
    """
    if not submodules:
        return
    listing = run_git(root, ["config", "-z", "--file", ".gitmodules", "--get-regexp", r"^submodule\..*\.path$"])
    # Each record is `submodule.NAME.path`, a line break, and the path.
    for record in os.fsdecode(listing or b"").split("\0"):
        setting, _, path = record.partition("\n")
        if path in submodules:
            update = setting.removesuffix(".path") + ".update"
            run_git(root, ["config", "--file", str(directory / "config"), update, _REFUSE_UPDATE])


def _write_index(root: str, directory: Path, index: Sequence[_IndexEntry], skipped: set[str]) -> None:
    """Write the new repository's index, with the mark skip-worktree on the files `skipped`.

    The node has no filters, such as that of git-lfs, so the files that need one are marked too.
    """
    # git answers with three fields for each file: its name, `filter`, and the value.
    output = run_git(root, ["check-attr", "-z", "--stdin", "filter"], _join_with_nul(entry.name for entry in index))
    fields = os.fsdecode(output or b"").split("\0")
    filtered = {name for name, value in zip(fields[::3], fields[2::3], strict=False) if value != "unspecified"}

    update_index = [f"--git-dir={directory}", f"--work-tree={root}", "update-index", "-z"]
    lines = [f"{entry.mode} {entry.blob} {entry.stage}\t{entry.name}" for entry in index]
    run_git(root, [*update_index, "--index-info"], _join_with_nul(lines))

    # A file with a merge conflict cannot be marked.
    without_conflict = {entry.name for entry in index if entry.stage == "0"}
    marked = (skipped | filtered) & without_conflict
    run_git(root, [*update_index, "--skip-worktree", "--stdin"], _join_with_nul(sorted(marked)))


def _add_history(root: str, directory: Path, commit: str) -> None:
    """Add the commit, its newest ancestors, and the tags of these."""
    parents_by_commit = {}
    for line in _read_git_lines(root, "rev-list", "--parents", f"-{_MAX_COMMITS}", commit):
        child, *parents = line.split()
        parents_by_commit[child] = parents

    # The file `shallow` lists the commits whose parents are missing. Our limit may have cut these parents off.
    boundary = []
    for child, parents in parents_by_commit.items():
        if not all(parent in parents_by_commit for parent in parents):
            boundary.append(child)
    # The user's repository may be a shallow clone itself. `rev-list` shows no parents for the commits at its boundary.
    original_shallow = Path(root, _read_git_lines(root, "rev-parse", "--git-path", "shallow")[0])
    if original_shallow.exists():
        boundary += parents_by_commit.keys() & original_shallow.read_text("ascii").split()
    if boundary:
        _write_lines(directory / "shallow", boundary)

    # The line of a plain tag is `NAME COMMIT`. An annotated tag is an object of its own: `NAME TAG_OBJECT COMMIT`.
    tags = {}
    for line in _read_git_lines(root, "for-each-ref", "--format=%(refname) %(objectname) %(*objectname)", "refs/tags"):
        name, *objects = line.split()
        tagged_commit = objects[-1]
        if tagged_commit in parents_by_commit:
            tags[name] = objects[0]
    _write_lines(directory / "packed-refs", [f"{tag_object} {name}" for name, tag_object in tags.items()])
    _add_objects(root, directory, [*parents_by_commit, *tags.values()])


def _list_replaced(root: str, commit: str) -> list[tuple[str, str]]:
    """Return the name and the committed blob of each file whose change is staged."""
    # Each file has two fields: `:OLD_MODE NEW_MODE OLD_BLOB NEW_BLOB STATUS`, and its name.
    output = run_git(root, ["diff-index", "--cached", "--raw", "-z", commit])
    fields = os.fsdecode(output or b"").split("\0")
    return [(name, change.split()[2]) for change, name in zip(fields[::2], fields[1::2], strict=False)]


def _add_tree(root: str, directory: Path, commit: str, blobs: Iterable[str]) -> None:
    """Add the commit's folders, and the smallest of the contents `blobs`."""
    subtrees = []
    for line in _read_git_lines(root, "ls-tree", "-r", "-d", commit):
        _mode, kind, object_name = line.split()[:3]  # the path follows
        if kind == "tree":  # and not a submodule
            subtrees.append(object_name)

    small_blobs = _choose_smallest(root, blobs)
    top_tree = _read_git_lines(root, "rev-parse", commit + "^{tree}")
    _add_objects(root, directory, [*top_tree, *subtrees, *small_blobs])


def _drop_largest(blobs: list[tuple[str, str]], prefix: str, sent: Mapping[str, InputEntry]) -> list[tuple[str, str]]:
    """Leave out the pairs of name and blob that `_choose_smallest` would hardly take, to judge by the files' sizes.

    Asking git for the size of a blob means opening it, which takes seconds for a large repository.
    """
    sizes = {}
    for name, blob in blobs:
        entry = sent.get(prefix + name)
        sizes[blob] = entry.size if isinstance(entry, InputFile) else 0
    kept = set()
    total_bytes = 0
    for blob in sorted(sizes, key=lambda blob: sizes[blob]):
        kept.add(blob)
        total_bytes += sizes[blob]
        if total_bytes > 2 * _MAX_CONTENT_BYTES:  # with a margin, because an edited file has another size
            break
    return [(name, blob) for name, blob in blobs if blob in kept]


def _choose_smallest(root: str, blobs: Iterable[str]) -> list[str]:
    """Return the smallest of these blobs, as many as fit into `_MAX_CONTENT_BYTES`."""
    listing = "".join(f"{name}\n" for name in set(blobs)).encode()
    sizes = []
    # Each line is `NAME TYPE SIZE`, or `NAME missing`.
    for line in os.fsdecode(run_git(root, ["cat-file", "--batch-check"], listing) or b"").splitlines():
        name, kind, *size = line.split()
        if kind == "blob":
            sizes.append((int(size[0]), name))

    chosen = []
    total_bytes = 0
    for blob_bytes, name in sorted(sizes):
        total_bytes += blob_bytes
        if total_bytes > _MAX_CONTENT_BYTES:
            break
        chosen.append(name)
    return chosen


def _add_objects(root: str, directory: Path, names: Iterable[str]) -> None:
    """Copy these git objects from the user's repository to the new one."""
    listing = "".join(f"{name}\n" for name in names).encode()
    # `--window=0` turns off the search for deltas, which is slow.
    pack = run_git(root, ["pack-objects", "--quiet", "--stdout", "--window=0", "--compression=1"], listing)
    run_git(root, [f"--git-dir={directory}", "index-pack", "--stdin"], pack or b"")


def _read_git_lines(folder: str, *arguments: str) -> list[str]:
    """Run git in a folder, and return the lines that it prints."""
    return os.fsdecode(run_git(folder, arguments) or b"").split("\n")[:-1]


def _join_with_nul(records: Iterable[str]) -> bytes:
    """Return the input for a git command with `-z`."""
    return b"".join(os.fsencode(record) + b"\0" for record in records)


def _write_lines(path: Path, lines: Iterable[str]) -> None:
    path.write_bytes(os.fsencode("".join(f"{line}\n" for line in lines)))
