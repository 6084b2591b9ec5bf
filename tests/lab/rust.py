"""Put the Rust coreutils (uutils) in the place of GNU's, for a command of this machine or on the lab's nodes.

The program comes from a lab image, with its libraries, because it needs a newer C library than Debian 12 has.
"""

import shutil
import subprocess
from pathlib import Path

from tests.programs import need

from . import image
from .docker import docker
from .lab import Lab

IMAGES = {
    "newest": image.NODE_TESTING,
    "oldest": image.Recipe("rust13", image.NODE_13, ("rust-coreutils",), setup=""),
}
"""Debian 13 has 0.0.30. The releases of Ubuntu lie between the two: 0.2.2 in 25.10, and 0.8.0 in 26.04."""
KEPT_BY_UBUNTU = ("cp", "mv", "rm")
"""Ubuntu 26.04 takes these from GNU. Never test with the cp of 0.0.30: it changes the mode of a link's target."""

_COPY = 'cp /usr/bin/coreutils $(ldd /usr/bin/coreutils | grep -o "/[^ ]*") /out && ls /usr/lib/cargo/bin/coreutils'
_LINK = 'for name; do busybox ln -sf "$0" "/usr/bin/$name"; done'
_MOUNT = 'mount -t overlay -o "lowerdir=$0:/usr/bin" overlay /usr/bin && exec "$@"'


def extract(lab: Lab, release: str, folder: Path, home: Path) -> list[str]:
    """Copy the program `coreutils` and its libraries to the folder, and make it work in the directory `home`.

    Return the names of the programs that it can replace.
    """
    recipe = IMAGES[release]
    lab.start_daemon()
    lab.build(recipe)
    names = docker("run", "--rm", f"--volume={folder}:/out", recipe.tag, "sh", "-c", _COPY).stdout.split()
    [loader] = folder.glob("ld-linux*")
    options = "--set-interpreter", home / loader.name, "--force-rpath", "--set-rpath", home
    subprocess.run([need("patchelf"), *options, folder / "coreutils"], check=True)
    return [name for name in names if shutil.which(name, path="/usr/bin")]


def build_prefix(lab: Lab, release: str, folder: Path, without: tuple[str, ...] = ()) -> list[str]:
    """Return the words that run a command of this machine with the Rust coreutils.

    A mount namespace puts them into /usr/bin, where the sshd of a test and all its sessions find them too.
    """
    names = extract(lab, release, folder, home=folder)
    links = folder / "bin"
    links.mkdir()
    for name in set(names).difference(without):
        (links / name).symlink_to(folder / "coreutils")
    return ["unshare", "--mount", "sh", "-c", _MOUNT, str(links)]


def install(lab: Lab, folder: Path) -> None:
    """Replace GNU's coreutils on all nodes with the newest Rust ones. `folder` is an empty directory."""
    home = Path("/usr/lib/rust-coreutils")
    names = extract(lab, "newest", folder, home)
    folder.chmod(0o755)
    for node in lab.nodes:
        docker("cp", f"{folder}/.", f"{node.container}:{home}")
        lab.run(node.name, ["sh", "-ec", _LINK, f"{home}/coreutils", *names])
        assert "uutils" in lab.run(node.name, ["stat", "--version"]).stdout
