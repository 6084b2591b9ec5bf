"""Find the inventory's files and pass each to the right parser."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping, Sequence
from pathlib import Path

from .. import settings
from ..errors import InventoryError
from ..model import clean
from . import ansible_cfg, documents, ini_file, yaml_file
from .documents import Locator, SourceLocation
from .tree import ErrorCallback, InventoryTree

_IGNORED = re.compile(
    r"^\.|^(?:host_vars|group_vars|vars_plugins)$|(?:\.(?:pyc|pyo|swp|bak|rpm|md|txt|rst|orig|cfg|retry)|~)$"
)
"""Directory entries that Ansible ignores (INVENTORY_IGNORE_EXTS)."""
_VARIABLES = ("ANSIBLE_INVENTORY_ENABLED", "ANSIBLE_INVENTORY_IGNORE", "ANSIBLE_INVENTORY_IGNORE_REGEX")
_SETTINGS = (
    ("inventory", "enable_plugins"),
    ("inventory", "ignore_extensions"),
    ("inventory", "ignore_patterns"),
    ("defaults", "inventory_ignore_extensions"),
    ("defaults", "inventory_ignore_patterns"),
)
_NO_INVENTORY = """\
no inventory found: only this machine is used. To add machines:
gridtui inventory import > inventory.yaml
or, with an Ansible inventory: gridtui -i FILE
or, without a file: gridtui -i HOST,HOST,"""


def find(paths: Sequence[Path] = (), cwd: Path = Path(), environ: Mapping[str, str] = os.environ) -> list[Path]:
    """Return the sources to load, or an empty list; docs/reference/inventory.md gives the search order.

    Explicit paths are not checked here. Raises InventoryError if the inventory from Ansible's configuration is unreadable.
    """
    return _find(paths, cwd, environ)[0]


def notice(paths: Sequence[Path] = ()) -> str:
    """Return a notice for the user if there is no inventory or it comes from Ansible's configuration, otherwise ''."""
    sources, origin = _find(paths)
    if not sources:
        return _NO_INVENTORY
    return f"inventory: {', '.join(map(str, sources))} (named in {origin})" if origin else ""


def _find(paths: Sequence[Path], cwd: Path = Path(), environ: Mapping[str, str] = os.environ) -> tuple[list[Path], str]:
    if paths:
        return [_locate(str(path)) for path in paths], ""
    named = environ.get("GRIDTUI_INVENTORY")
    if named:
        if "," in named and "/" not in named and "serf:" not in named:  # a colon is a port then
            return [_locate(named)], ""
        return [_locate(part) for part in re.findall(r"serf:[^:]+(?::[0-9]+(?:,[^:]+)?(?=:|$))*|[^:]+", named)], ""
    for candidate in (cwd / "inventory.yaml", settings.config_folder() / "inventory.yaml"):
        if candidate.is_file():
            return [candidate], ""
    sources, origin = ansible_cfg.read_inventory_paths()
    for source in sources:
        if not os.access(source, os.R_OK):
            reason = "cannot be read" if source.exists() else "does not exist"
            hint = "correct it there, or name another inventory with -i"
            raise InventoryError(f"the inventory {source} {reason}", file=origin, hint=hint)
    return sources, origin


def _locate(source: str) -> Path:
    """Return a source's file. That of `serf:NODE` is written by `discovery.serf`."""
    if source.startswith("serf:") and not os.path.lexists(source):
        from urllib.parse import quote

        if not 0 < len(name := quote(source.removeprefix("serf:"), safe="@")) <= 240:
            raise InventoryError(
                "invalid source: name one or a few members", file=source, hint="write serf:NODE[,NODE]"
            )
        return settings.state_folder() / "serf" / f"{name}.json"
    if "," in source and "/" not in source and not os.path.lexists(source):
        from .host_list import store_host_list

        return store_host_list(source)
    return Path(source).expanduser()


def serf_seeds(path: Path) -> str:
    """Return the members that a Serf source names, or "" for any other source."""
    if path.parent != settings.state_folder() / "serf":
        return ""
    from urllib.parse import unquote

    return unquote(path.stem)


def list_files(folder: Path) -> list[Path]:
    """List the inventory files below `folder` in Ansible's order. Raises InventoryError if there are none."""
    paths: list[Path] = []
    ignored: list[str] = []

    def scan(inside: Path, above: tuple[str, ...]) -> None:
        real = os.path.realpath(inside)
        if real in above:  # symlink loop
            return
        for entry in sorted(os.listdir(inside)):
            path = inside / entry
            if _IGNORED.search(entry):
                if path.is_file() and not entry.lower().startswith((".", "readme")):
                    ignored.append(entry)
            elif path.is_dir():
                scan(path, (*above, real))
            else:
                paths.append(path)

    try:
        scan(folder, ())
    except OSError as error:
        raise InventoryError(f"cannot be read: {error.strerror}", file=str(error.filename or folder)) from None
    if not paths:
        hint = f"{ignored[0]} is ignored because of its suffix: rename it" if ignored else ""
        raise InventoryError("no inventory in this directory", file=str(folder), hint=hint)
    return paths


def has_custom_file_rules() -> bool:
    """Whether Ansible's configuration changes the ignored files or the enabled inventory plugins."""
    if any(os.environ.get(name) for name in _VARIABLES):
        return True
    file = ansible_cfg.find()
    return file is not None and any(ansible_cfg.read(file).has_option(*setting) for setting in _SETTINGS)


_LOOKS_LIKE_YAML = re.compile(r"\A(?:---|\s*(?:#[^\n]*\n\s*)*[\w.-]+:[ \t]*(?:#.*)?$)", re.MULTILINE)
_YAML_SUFFIXES = (".yml", ".yaml", ".json")


def read_sources(sources: Sequence[Path], fail: ErrorCallback, locator: Locator) -> InventoryTree | None:
    """Merge the files of `sources` in order. Returns None if any of them needs Ansible. Raises InventoryError."""
    inside = {source: list_files(source) for source in sources if source.is_dir()}
    if inside and has_custom_file_rules():
        return None
    texts: list[tuple[Path, str | None]] = []
    broken: dict[Path, InventoryError] = {}
    """Invalid files in directories, which are skipped as in Ansible. An explicitly named file must be valid."""
    optional = {file for contained in inside.values() for file in contained} - set(sources)
    for file in (file for source in sources for file in inside.get(source, [source])):
        try:
            texts.append((file, _read_static(file, locator)))
        except InventoryError as error:
            if file not in optional:
                raise
            broken[file] = error
    before = -1
    while before < len(broken):  # start again, to discard whatever an invalid file added before its error
        before = len(broken)
        tree = InventoryTree(fail, locator)
        for file, text in texts:
            if file in broken:
                continue
            tree.fail = locator.raise_error if file in optional else fail
            try:
                if text is None or _parse_file(file, text, tree):
                    return None
            except InventoryError as error:
                if file not in optional:
                    raise
                broken[file] = error
    tree.fail = fail
    for source, paths in inside.items():
        first = next((file for file in paths if file in broken), None)
        if first is not None and (broken.keys() >= set(paths) or not tree.hosts):
            raise InventoryError(f"no inventory in this directory can be read: {broken[first]}", file=str(source))
    tree.left_out = tuple(map(str, broken))
    for file, reason in broken.items():
        text = f"skipped: {reason.message}" + (f"; {reason.hint}" if reason.hint else "")
        tree.warn(text, SourceLocation(file, reason.line, reason.column))
    return tree


def _read_static(source: Path, locator: Locator) -> str | None:
    """Return the text of a static inventory, or None if it needs Ansible. Raises InventoryError."""
    if not os.path.lexists(source) and source.resolve() not in locator.drafts:
        is_host = source.parent == Path() and source.suffix not in (*_YAML_SUFFIXES, ".ini", ".toml")
        hint = f"for a host, add a comma: -i {clean(str(source), 80)}," if is_host else ""
        raise InventoryError("no such inventory", file=str(source), hint=hint)
    # Ansible runs any executable file and falls back to reading it. Check the header too, because on some file systems every file is
    # executable.
    if source.suffix == ".toml" or (source.is_file() and os.access(source, os.X_OK) and _is_program(source)):
        return None
    text = locator.read(source)
    if text.startswith(documents.VAULT_HEADER):
        raise InventoryError(
            "encrypted by ansible-vault", file=str(source), hint="gridtui cannot read it: encrypt variables instead"
        )
    return text


def _is_program(source: Path) -> bool:
    try:
        with source.open("rb") as file:
            return file.read(4).startswith((b"#!", b"\x7fELF"))
    except OSError:
        return False


def _parse_file(source: Path, text: str, tree: InventoryTree) -> bool:
    """Add one file to the tree. Returns True if it is a plugin configuration instead."""
    tree.locator.store_text(source, text)
    # In Ansible any other suffix, or none, may be INI; without one, YAML is tried first.
    if source.suffix.lower() in _YAML_SUFFIXES or (not source.suffix and _is_yaml(source, text)):
        try:
            data = documents.parse_yaml(text, source, tree.warn)
        except InventoryError:
            data = ""
            if not _is_ini(source, text):
                raise
        if yaml_file.is_plugin(data):
            return True
        if not isinstance(data, str) or not _is_ini(source, text):
            yaml_file.read(data, source, tree)
            tree.formats[source] = "yaml"
            return False
    ini_file.read(text, source, tree)
    tree.formats[source] = "ini"
    return False


def _is_ini(source: Path, text: str) -> bool:
    """Whether `text` is an INI inventory. Ansible tries this format last, regardless of the file name."""
    locator = Locator()
    trial = InventoryTree(locator.raise_error, locator)
    try:
        ini_file.read(text, source, trial)
    except InventoryError:
        return False
    return bool(trial.hosts)


def _is_yaml(source: Path, text: str) -> bool:
    if _LOOKS_LIKE_YAML.search(text):
        return True
    try:
        return isinstance(documents.parse_yaml(text, source, lambda _: None), dict)
    except InventoryError:
        return False
