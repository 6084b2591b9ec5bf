"""Find the inventory's files and pass each to the right parser.

A *source* is what `-i` names: a file, a directory of files, a host list (`web1,web2,`) or `serf:NODE`. The last two are
kept as files in the state directory. A *static* file is plain YAML or INI, which gridtui reads itself. Scripts, plugins
and TOML need Ansible.

A `tree` collects the groups and hosts of all files. `fail` receives each error, and may raise it or only collect it. A
`locator` reads files and finds positions in them. Its `drafts` are edited contents that replace those on disk.
"""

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
_FILE_RULE_VARIABLES = ("ANSIBLE_INVENTORY_ENABLED", "ANSIBLE_INVENTORY_IGNORE", "ANSIBLE_INVENTORY_IGNORE_REGEX")
_FILE_RULE_SETTINGS = (
    ("inventory", "enable_plugins"),
    ("inventory", "ignore_extensions"),
    ("inventory", "ignore_patterns"),
    ("defaults", "inventory_ignore_extensions"),
    ("defaults", "inventory_ignore_patterns"),
)
"""The section and the key of each setting in ansible.cfg that changes which files Ansible reads, or how."""
_SOURCE_IN_VARIABLE = r"serf:[^:]+(?::[0-9]+(?:,[^:]+)?(?=:|$))*|[^:]+"
"""One of the sources in `a.yaml:serf:web1:2222,web2:b.ini`. Colons separate them, except those of a Serf source."""
_MAX_SERF_NAME = 240
"""Characters in the name of a Serf source's file. Most file systems allow 255."""
_NO_INVENTORY = """\
no inventory found: only this machine is used. To add machines:
gridtui inventory import > inventory.yaml
or, with an Ansible inventory: gridtui -i FILE
or, without a file: gridtui -i HOST,HOST,"""


def find(paths: Sequence[Path] = (), cwd: Path = Path(), environ: Mapping[str, str] = os.environ) -> list[Path]:
    """Return the sources to load, or an empty list; docs/reference/inventory.md gives the search order.

    Explicit paths are not checked here. Raises InventoryError if the inventory from Ansible's configuration is
    unreadable.
    """
    sources, _ = _find_with_origin(paths, cwd, environ)
    return sources


def notice(paths: Sequence[Path] = ()) -> str:
    """Return a notice for the user if there is no inventory or it comes from Ansible's configuration, otherwise ''."""
    sources, origin = _find_with_origin(paths)
    if not sources:
        return _NO_INVENTORY
    if not origin:
        return ""
    shown = ", ".join(str(source) for source in sources)
    return f"inventory: {shown} (named in {origin})"


def _find_with_origin(
    paths: Sequence[Path], cwd: Path = Path(), environ: Mapping[str, str] = os.environ
) -> tuple[list[Path], str]:
    """Return the sources to load, and their origin: the place in Ansible's configuration that names them, or ''.

    The first of these wins: `paths` from `-i`, $GRIDTUI_INVENTORY, `inventory.yaml` in `cwd` or in gridtui's
    configuration directory, and Ansible's configuration.
    """
    if paths:
        return [_locate(str(path)) for path in paths], ""

    variable = environ.get("GRIDTUI_INVENTORY")
    if variable:
        is_host_list = "," in variable and "/" not in variable and "serf:" not in variable
        if is_host_list:  # its colons are those of ports, and separate nothing
            return [_locate(variable)], ""
        return [_locate(source) for source in re.findall(_SOURCE_IN_VARIABLE, variable)], ""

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
    """Return the path of a source. A file of that name wins over the meaning as a Serf source or a host list.

    The file of a host list is written here. That of `serf:NODE` is written later, by `discovery.serf`.
    """
    if source.startswith("serf:") and not os.path.lexists(source):
        from urllib.parse import quote

        name = quote(source.removeprefix("serf:"), safe="@")  # `serf_seeds` reads the members back from this file name
        if not name or len(name) > _MAX_SERF_NAME:
            raise InventoryError(
                "invalid source: name one or a few members", file=source, hint="write serf:NODE[,NODE]"
            )
        return settings.state_folder() / "serf" / f"{name}.json"

    looks_like_host_list = "," in source and "/" not in source
    if looks_like_host_list and not os.path.lexists(source):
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
    ignored: list[str] = []  # files that the user may have meant as an inventory

    def scan(directory: Path, ancestors: tuple[str, ...]) -> None:
        real_path = os.path.realpath(directory)
        if real_path in ancestors:  # symlink loop
            return
        for entry in sorted(os.listdir(directory)):
            path = directory / entry
            if _IGNORED.search(entry):
                if path.is_file() and not entry.lower().startswith((".", "readme")):
                    ignored.append(entry)
            elif path.is_dir():
                scan(path, (*ancestors, real_path))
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
    if any(os.environ.get(name) for name in _FILE_RULE_VARIABLES):
        return True
    file = ansible_cfg.find()
    if file is None:
        return False
    config = ansible_cfg.read(file)
    return any(config.has_option(section, key) for section, key in _FILE_RULE_SETTINGS)


_LOOKS_LIKE_YAML = re.compile(r"\A(?:---|\s*(?:#[^\n]*\n\s*)*[\w.-]+:[ \t]*(?:#.*)?$)", re.MULTILINE)
"""Text that begins with `---`, or whose first line after any comments is a key such as `all:`."""
_YAML_SUFFIXES = (".yml", ".yaml", ".json")


def read_sources(sources: Sequence[Path], fail: ErrorCallback, locator: Locator) -> InventoryTree | None:
    """Merge the files of `sources` in order. Returns None if any of them needs Ansible. Raises InventoryError.

    As in Ansible, an invalid file in a directory is skipped with a warning. A file that is named itself must be valid.
    """
    directories = {source: list_files(source) for source in sources if source.is_dir()}
    if directories and has_custom_file_rules():  # only Ansible knows which files to read then
        return None

    files: list[Path] = []
    for source in sources:
        files += directories.get(source, [source])
    found_in_directories = set(files) - set(sources)
    reader = _FileReader(files, optional=found_in_directories, fail=fail, locator=locator)
    tree = reader.read_tree()
    if tree is None:
        return None

    skipped = reader.skipped
    for directory, contents in directories.items():
        errors = [skipped[file] for file in contents if file in skipped]
        are_all_skipped = len(errors) == len(contents)
        if errors and (are_all_skipped or not tree.hosts):
            raise InventoryError(f"no inventory in this directory can be read: {errors[0]}", file=str(directory))

    tree.left_out = tuple(str(file) for file in skipped)
    for file, error in skipped.items():
        warning = f"skipped: {error.message}"
        if error.hint:
            warning += f"; {error.hint}"
        tree.warn(warning, SourceLocation(file, error.line, error.column))
    return tree


class _FileReader:
    """Parses files into one tree. It skips an invalid file if that is `optional`, and otherwise fails."""

    def __init__(self, files: Sequence[Path], optional: set[Path], fail: ErrorCallback, locator: Locator) -> None:
        self._files = files
        self._optional = optional
        self._fail = fail
        self._locator = locator
        self.skipped: dict[Path, InventoryError] = {}
        """The optional files that are invalid, with their errors."""

    def read_tree(self) -> InventoryTree | None:
        """Return the merged content of the files, or None if any of them needs Ansible. Raises InventoryError."""
        texts: list[tuple[Path, str | None]] = []
        for file in self._files:
            try:
                texts.append((file, _read_static(file, self._locator)))
            except InventoryError as error:
                self._skip_or_raise(file, error)

        # An invalid file may have added something before its error. So start again until no further file is skipped.
        while True:
            skipped_before = len(self.skipped)
            tree = self._parse_texts(texts)
            if tree is None or len(self.skipped) == skipped_before:
                return tree

    def _parse_texts(self, texts: Sequence[tuple[Path, str | None]]) -> InventoryTree | None:
        """Parse the files that are not skipped yet into a new tree. Return None if one of them needs Ansible.

        In `texts`, a file has None instead of its text if it is already known to need Ansible.
        """
        tree = InventoryTree(self._fail, self._locator)
        for file, text in texts:
            if file in self.skipped:
                continue
            if text is None:
                return None

            # The first error in an optional file must raise, even if `fail` only collects errors.
            tree.fail = self._locator.raise_error if file in self._optional else self._fail
            try:
                is_plugin = _parse_file(file, text, tree)
            except InventoryError as error:
                self._skip_or_raise(file, error)
                continue
            if is_plugin:
                return None
        tree.fail = self._fail
        return tree

    def _skip_or_raise(self, file: Path, error: InventoryError) -> None:
        if file not in self._optional:
            raise error
        self.skipped[file] = error


def _read_static(source: Path, locator: Locator) -> str | None:
    """Return the text of a static inventory, or None if it needs Ansible. Raises InventoryError."""
    if not os.path.lexists(source) and source.resolve() not in locator.drafts:
        # The user may have typed `-i web1` for the host list `-i web1,`.
        may_be_host = source.parent == Path() and source.suffix not in (*_YAML_SUFFIXES, ".ini", ".toml")
        hint = f"for a host, add a comma: -i {clean(str(source), 80)}," if may_be_host else ""
        raise InventoryError("no such inventory", file=str(source), hint=hint)
    if source.suffix == ".toml" or _is_program(source):
        return None

    text = locator.read(source)
    if text.startswith(documents.VAULT_HEADER):
        raise InventoryError(
            "encrypted by ansible-vault", file=str(source), hint="gridtui cannot read it: encrypt variables instead"
        )
    return text


def _is_program(source: Path) -> bool:
    """Whether a source is an executable script or binary.

    Ansible runs any executable file and falls back to reading it. This checks the first bytes too, because on some
    file systems every file is executable.
    """
    if not source.is_file() or not os.access(source, os.X_OK):
        return False
    try:
        with source.open("rb") as file:
            return file.read(4).startswith((b"#!", b"\x7fELF"))
    except OSError:
        return False


def _parse_file(source: Path, text: str, tree: InventoryTree) -> bool:
    """Add one YAML or INI file to the tree. Returns True, and adds nothing, if it configures an inventory plugin.

    As in Ansible, YAML is tried first if the file has a suffix of YAML or none. Any file may be INI.
    """
    tree.locator.store_text(source, text)  # to find the lines of errors later; a pipe cannot be read again
    has_yaml_suffix = source.suffix.lower() in _YAML_SUFFIXES
    may_be_yaml = has_yaml_suffix or (not source.suffix and _is_yaml(source, text))
    if not may_be_yaml:
        _add_ini(source, text, tree)
        return False

    try:
        data = documents.parse_yaml(text, source, tree.warn)
    except InventoryError:
        if not _is_ini(source, text):
            raise
        _add_ini(source, text, tree)
        return False

    if yaml_file.is_plugin(data):
        return True
    if isinstance(data, str) and _is_ini(source, text):  # YAML reads a plain list of hosts as one string
        _add_ini(source, text, tree)
    else:
        yaml_file.read(data, source, tree)
        tree.formats[source] = "yaml"
    return False


def _add_ini(source: Path, text: str, tree: InventoryTree) -> None:
    ini_file.read(text, source, tree)
    tree.formats[source] = "ini"


def _is_ini(source: Path, text: str) -> bool:
    """Whether `text` is a valid INI inventory with at least one host."""
    locator = Locator()
    trial = InventoryTree(fail=locator.raise_error, locator=locator)
    try:
        ini_file.read(text, source, trial)
    except InventoryError:
        return False
    return bool(trial.hosts)


def _is_yaml(source: Path, text: str) -> bool:
    """Whether `text` is meant as YAML: it begins like YAML, even if it has errors, or it parses as a mapping."""
    if _LOOKS_LIKE_YAML.search(text):
        return True
    try:
        return isinstance(documents.parse_yaml(text, source, warn=lambda _: None), dict)
    except InventoryError:
        return False
