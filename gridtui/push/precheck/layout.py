"""Where things are on one node: the destination of a push, the homes, and the files that logins depend on.

A real path has no links in it. The rules about dangerous paths know only the usual names, so a real path is turned back
into its usual one: if /home is a link to /data/home, then /data/home/ann counts as /home/ann. An entry is a file or
directory of the sources. Its name is its path below the destination, and "" is the destination itself.

The login is the account on the node that gridtui logs in to. A `Place` says what is at a path; its `real` is the real
path of a directory, or empty if that is unknown. `guard` judges paths by their names: `explain_danger` returns a reason
for a directory such as `/`, /etc or a home, and "" for a harmless one.
"""

from __future__ import annotations

import os
import posixpath
from collections.abc import Iterable, Mapping

from ...model import clean
from .. import guard
from ..guard import is_within
from ..lockout import NodeLogins
from ..model import remote_path
from ..sources import PushSources, SourceEntry
from ..sshd_config import Account
from .script import Login, Place, RefusedError

FIXED_PATHS = ("/home", ".", "./.ssh")
"""The paths that a `NodeLayout` needs to know about, apart from the destination. "." is the login's home."""


def get_parent(path: str) -> str:
    """Return the directory above a remote path, which may end with a slash."""
    return posixpath.dirname(path.rstrip("/")) or "."


class NodeLayout:
    """Answers questions about paths on one node, from the node's first reply. It does not contact the node.

    `places` says what is at the destination, at its parent, at the `FIXED_PATHS`, and at each directory for
    `check_deletion` and its `.ssh`. `passwd` is the text of /etc/passwd, and `key_settings` has lines of sshd_config.
    `sudo_includes` has the lines of sudo's rules that include further files.
    """

    def __init__(
        self,
        sources: PushSources,
        login: Login,
        places: Mapping[str, Place],
        passwd: str,
        key_settings: str,
        sudo_includes: str,
    ) -> None:
        self._sources = sources
        self._places = places
        self._has_chown = bool(sources.plan.options.chown)
        own = Account(login.name, login.uid, posixpath.normpath(login.home))
        self._home = own.home
        self._real_home = places["."].real or own.home
        self._usual_paths = self._find_usual_paths()
        """The usual path for each real one, where /home or ~/.ssh is a link."""

        self.logins = NodeLogins.parse(own, passwd, key_settings)
        self.logins.add_sudo_includes(sudo_includes)
        self._add_real_key_files()
        homes = [self._real_home] + [account.home for account in self.logins.accounts.values()]
        self._homes = {home for home in homes if home.startswith("/")}
        self._homes_and_above = _add_ancestors(self._homes)
        """The home directories of all accounts, and the directories above them."""
        self._above_keys = _add_ancestors(posixpath.dirname(path) for path in self.logins.key_files)
        """All directories on the way to a file that sshd may read as authorized_keys."""

        destination = remote_path(sources.plan.destination)
        self._real_destination = self._resolve_destination(destination)
        self.is_destination_missing = places[destination].is_missing
        is_into_directory = places[destination].is_directory or destination.endswith("/")
        self.is_renamed = not is_into_directory and len(sources.roots) == 1 and not sources.roots[0].is_directory
        """Whether the destination is the new name of the only file, and not the directory for it."""

    def get_target(self, entry: SourceEntry) -> str:
        """Return the path that an entry gets on the node, below the real path of the destination."""
        if self.is_renamed:
            return self._real_destination
        return posixpath.join(self._real_destination, entry.name)

    def locate(self, name: str) -> str:
        """Return the usual, absolute path for a name below the destination."""
        real = posixpath.normpath(posixpath.join(self._real_destination, name))
        return self._make_usual(real)

    def locate_entry(self, entry: SourceEntry) -> str:
        """Return the usual, absolute path that an entry gets on the node."""
        # A single file that is pushed under a new name gets the path of the destination itself.
        return self.locate("" if self.is_renamed else entry.name)

    def list_mirrored_directories(self) -> list[str]:
        """Return the usual paths of the directories in which `--delete` removes what the sources lack."""
        if not self._sources.plan.options.delete:
            return []
        return [self.locate(root.name) for root in self._sources.roots if os.path.isdir(root.path)]

    def check_deletion(self, directory: str) -> None:
        """Raise RefusedError if logins or the system depend on a directory in which `--delete` would remove files."""
        if self._places[directory].is_missing:
            return
        real = self._resolve(directory)
        path = self._make_usual(real)

        contains_ssh_directory = self._places[f"{directory}/.ssh"].exists
        if contains_ssh_directory or self._is_needed_for_login(path):
            dependant = "logins depend"
        else:
            dependant = guard.find_dependant(path)  # "logins depend", "the system depends", or "" for nobody
        if dependant:
            raise RefusedError(f"nothing was deleted: {dependant} on {clean(real)}; add --yes-delete to delete anyway")

    def is_protected(self, path: str) -> bool:
        """Whether a directory at this usual path must keep its owner and mode, for the sake of logins or the system."""
        if path in self._homes_and_above or path in self._above_keys or guard.explain_danger(path):
            return True

        parent, name = posixpath.split(path)
        if parent in self._homes and name.startswith("."):  # such as ~/.config
            return True

        # Directories below /etc, /usr and /var are protected too. But whoever gives --chown with a harmless
        # destination, such as /var/lib/myapp, wants to change the directories there.
        is_change_wanted = self._has_chown and not guard.explain_danger(self.locate(""))
        return guard.is_in_system(path) and not is_change_wanted

    def is_vital(self, path: str) -> bool:
        """Whether logins would fail if a file replaced the directory at this usual path."""
        if path in self._homes_and_above or path in self._above_keys:
            return True
        is_near_root = path.count("/") <= 2  # such as /lib or /usr/bin
        return is_near_root and self.is_protected(path)

    def _is_needed_for_login(self, directory: str) -> bool:
        """Whether a directory is in a `.ssh`, or contains a person's home or something that our own login needs."""
        if ".ssh" in directory.split("/"):
            return True
        homes = [account.home for account in self.logins.accounts.values() if account.is_person]
        if any(is_within(home, directory) and home != directory for home in homes):
            return True
        own_key_files = [path for path, account in self.logins.key_files.items() if account == self.logins.own]
        link_targets = self._usual_paths.keys()  # where /home and ~/.ssh really are
        sshd_files = self.logins.other_files  # host keys and certificate authorities
        needed = (self._home, self._real_home, *link_targets, *own_key_files, *sshd_files)
        return any(is_within(path, directory) for path in needed)

    def _find_usual_paths(self) -> dict[str, str]:
        """Return the usual paths of /home and ~/.ssh by their real paths, where these differ."""
        real_by_usual = {"/home": self._places["/home"].real, f"{self._home}/.ssh": self._places["./.ssh"].real}
        return {real: usual for usual, real in real_by_usual.items() if real and real != usual}

    def _add_real_key_files(self) -> None:
        """If the login's home is behind a link, add its key files under their real paths too."""
        if self._real_home == self._home:
            return
        for path in list(self.logins.key_files):
            if is_within(path, self._home):
                real = self._real_home + path.removeprefix(self._home)
                self.logins.key_files[real] = self.logins.own

    def _resolve_destination(self, destination: str) -> str:
        """Return the real path of the destination. Unless it is a directory, only its parent can be resolved."""
        if self._places[destination].may_be_directory:
            return self._resolve(destination)
        name = posixpath.basename(destination.rstrip("/"))
        return posixpath.join(self._resolve(get_parent(destination)), name)

    def _resolve(self, path: str) -> str:
        """Return the real path of a directory in `places`. If the node could not tell, just make the path absolute."""
        return self._places[path].real or posixpath.normpath(posixpath.join(self._home, path))

    def _make_usual(self, path: str) -> str:
        """Turn a real path into its usual one. If two known directories contain the path, the deeper one counts."""
        containing = [real for real in self._usual_paths if is_within(path, real)]
        if not containing:
            return path
        deepest = max(containing, key=len)
        return self._usual_paths[deepest] + path.removeprefix(deepest)


def _add_ancestors(paths: Iterable[str]) -> set[str]:
    """Return the absolute paths together with all directories above them."""
    result = set()
    for path in paths:
        # The loop ends at the latest with `/`, which is its own parent.
        while path not in result:
            result.add(path)
            path = posixpath.dirname(path)
    return result
