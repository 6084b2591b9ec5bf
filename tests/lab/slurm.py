"""Images for tests of Slurm.

Its libraries are installed; the daemons are in apt's cache, for the playbook to install.
"""

from __future__ import annotations

from . import image

IMAGES = {
    release: image.Recipe(
        name=f"slurm{release}",
        base=base,
        packages=("python3-apt", "slurm-wlm-basic-plugins"),
        setup="",
        cached=("munge", "slurm-client", "slurmctld", "slurmd", "slurmdbd", "mariadb-server"),
    )
    for release, base in image.DEBIAN.items()
}
