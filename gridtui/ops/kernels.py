"""Work out which kernel a node boots after an upgrade, and whether it then has an NVIDIA module that fits the driver.

A release names one kernel, such as `6.8.0-45-generic`. Its module is either built on the node by DKMS, or comes
prebuilt: on Ubuntu in one package for each release, and with rpm in a "kmod" package. A metapackage has no release in
its name, and depends on the package of the newest kernel. `install` always holds the packages that an upgrade changes,
and `pending` all updates that the node has. A package's `old` and `new` are its versions; `new` is empty for a removal.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from ..model import clean
from ..monitor.probes.updates import PackageUpdate

# The names of the packages, each with an example. All but the first are Ubuntu's.
_IMAGE = re.compile(
    r"(?:linux-image-(?:unsigned-)?|(?:proxmox|pve)-kernel-(?=.*-pve))(?P<release>\d.*?)(?:-signed|-unsigned)?"
)
"""linux-image-6.8.0-45-generic, proxmox-kernel-6.8.12-4-pve-signed"""
_IMAGE_METAPACKAGE = re.compile(r"linux-image-(?!unsigned-)(?P<flavour>\D.*)")
"""linux-image-generic"""
_MODULE_PREFIX = re.compile(r"linux-modules-nvidia-\d")
"""The start of a module's package, or of its metapackage: linux-modules-nvidia-550-generic"""
_MODULE = re.compile(r"(?P<series>linux-modules-nvidia-\d.*?)-(?P<release>\d+\.\d+\.\d+-\d+-.*)")
"""linux-modules-nvidia-550-6.8.0-45-generic"""
_KERNEL_METAPACKAGE = re.compile(r"linux-(image-)?(generic|virtual|lowlatency|oem|nvidia|aws|azure|gcp|oracle)\b")
"""linux-generic-hwe-24.04"""
_DRIVER_PREFIX = "nvidia-kernel-common-"

_OTHER_MODULE = re.compile(r"nvidia.*(dkms|kmod)|kmod-nvidia")
"""A module that is not one of Ubuntu's prebuilt ones: nvidia-dkms-550, kmod-nvidia-latest"""


@dataclass(frozen=True, slots=True)
class Kernels:
    """The kernels of a node before its upgrade."""

    running: str = ""
    """The release that runs now."""
    newest: str = ""
    """The newest installed release, of the flavour that the boot loader prefers."""
    pinned: tuple[str, ...] = ()
    """The releases that the boot loader boots even if a newer one is installed."""
    is_pinned_once: bool = False
    """Whether the first of them is chosen for one boot only, as by `grub-reboot`."""
    packages: tuple[str, ...] = ()
    """The installed kernels and modules. Empty unless the modules are Ubuntu's prebuilt ones."""
    boot_loader: str = "grub"
    """One of the names in `find_boot_loader` of next_boot.sh, such as `proxmox`."""
    preferred_flavours: tuple[str, ...] = ()
    """The flavours that boot even if another has a newer kernel, the best first. `oem` is one in `6.5.0-1027-oem`."""

    def list_next(self, install: Iterable[PackageUpdate]) -> tuple[str, ...]:
        """Return the releases that may boot after `install`: the pinned ones, or else the newest. Never empty."""
        if self.pinned:
            return self.pinned
        releases = [self.newest, *_list_new_releases(install, _IMAGE)]
        for flavour in self.preferred_flavours:
            preferred = [release for release in releases if release.endswith(f"-{flavour}")]
            if preferred:
                return (max(preferred, key=_split_numbers),)
        return (max(releases, key=_split_numbers),)

    def loses_module(self, install: Sequence[PackageUpdate], needs_kmod: bool) -> bool:
        """Return whether `install` changes the driver, and a kernel that may boot next would have no module for it.

        `needs_kmod` tells that the node's module comes prebuilt in an rpm package.
        """
        has_ubuntu_modules = bool(self.packages)
        if has_ubuntu_modules:
            if not any(_outdates_modules(package) for package in install):
                return False
            releases_with_module = _list_new_releases(install, _MODULE)
            return any(release not in releases_with_module for release in self.list_next(install))

        changes_module = any(_OTHER_MODULE.search(package.name) for package in install)
        if not changes_module:
            return False
        if needs_kmod:  # rpm cannot tell which kernels the new module fits, so any pinned kernel is at risk
            return bool(self.pinned)
        # DKMS may build only for the running kernel and the newest one. Without a pin, the newest one boots, which is
        # safe. A pinned kernel counts as safe only if it runs now.
        return any(release != self.running for release in self.pinned)

    def may_bring_module(self, install: Sequence[PackageUpdate], drivers: Sequence[str]) -> bool:
        """Return whether `install` may help a node whose next kernel lacks its module.

        `drivers` are the names of the packages of GPU drivers.
        """
        names = [package.name for package in install if package.new]
        release = self.list_next(install)[0]
        if any(name.endswith(f"-{release}") for name in names):  # a new kernel, its module, or headers for DKMS
            return True
        has_ubuntu_modules = bool(self.packages)
        if has_ubuntu_modules:  # only a package for that very release can help
            return False
        # Otherwise a new driver may help, or a new kernel from rpm, whose package has no release in its name.
        has_rpm_kernel = not self.pinned and any(name.startswith("kernel") for name in names)
        return has_rpm_kernel or any(name in drivers for name in names)

    def find_missing_metapackage(self) -> str:
        """Return the metapackage that would bring the module of each new kernel.

        Return "" if one is installed already, or if the installed packages do not tell its name. That name joins the
        module's series and the kernel's flavour: `linux-modules-nvidia-550` and `generic`.
        """
        if any(is_module_metapackage(name) for name in self.packages):
            return ""

        series = ""
        flavour = ""
        for name in self.packages:
            if match := _MODULE.fullmatch(name):
                series = match["series"]
            elif match := _IMAGE_METAPACKAGE.fullmatch(name):
                flavour = match["flavour"]
        return f"{series}-{flavour}" if series and flavour else ""

    def explain_held_driver(
        self, install: Iterable[PackageUpdate], pending: Iterable[PackageUpdate], manager: str
    ) -> str:
        """Say why the next kernel would have no module for the new driver, and what to do.

        `manager` is `apt` or `dnf`.
        """
        release = self.list_next(install)[0]
        if self.pinned:
            unpin = self._describe_unpinning(manager)
            loader = "GRUB" if self.boot_loader == "grub" else "the boot loader"
            return f"{loader} is pinned to the kernel {release}, which would lose its module; fix: unpin it ({unpin})"

        reason = f"the kernel {release} boots next, and would have no module for it"
        held = list_held_metapackages(pending)
        if held:
            return f"{reason}; fix: apt-mark unhold {' '.join(held)}"
        missing = self.find_missing_metapackage()
        if missing:
            return f"{reason}; fix: apt install {missing}"
        return reason

    def _describe_unpinning(self, manager: str) -> str:
        """Return what makes the node boot the newest kernel again. `manager` is `apt` or `dnf`."""
        if self.boot_loader == "proxmox":
            return "proxmox-boot-tool kernel unpin, then proxmox-boot-tool refresh"
        if self.boot_loader == "systemd-boot":
            if self.is_pinned_once:
                return "bootctl set-oneshot ''"
            return "bootctl set-default '', and remove `default` from loader.conf"
        if self.is_pinned_once:
            grub = "grub" if manager == "apt" else "grub2"
            return f"{grub}-editenv - unset next_entry"
        if manager == "apt":
            return "GRUB_DEFAULT=0 in /etc/default/grub, then update-grub"
        return f"grubby --set-default /boot/vmlinuz-{self.newest}"


def parse_kernels(sections: Mapping[str, str], manager: str) -> Kernels:
    """Read the kernels from the sections that updates.sh prints for `plan`. `manager` is `apt` or `dnf`."""

    def read(section: str) -> list[str]:
        return [clean(word, 200) for word in sections.get(section, "").split()]

    newest = "".join(read("newest_kernel"))  # one word, or none
    once = read("pinned_once")  # chosen by `grub-reboot`, only for the next boot
    default = read("pinned")  # the boot loader's lasting default
    if manager != "apt":  # these systems save each new kernel as the default, so the newest one is not really pinned
        default = [release for release in default if release != newest]
    return Kernels(
        running="".join(read("running_kernel")),
        newest=newest,
        pinned=tuple(dict.fromkeys(once + default)),
        is_pinned_once=bool(once),
        packages=tuple(read("kernel_packages")),
        boot_loader="".join(read("boot_loader")) or "grub",
        preferred_flavours=tuple(read("preferred_flavours")),
    )


def has_module_driver(packages: Iterable[PackageUpdate]) -> bool:
    """Return whether one of the packages is the driver that Ubuntu's prebuilt modules depend on."""
    return any(package.name.startswith(_DRIVER_PREFIX) for package in packages)


def list_held_metapackages(pending: Iterable[PackageUpdate]) -> list[str]:
    """Return the kernels' metapackages that have an update, but that `apt-mark hold` holds back."""
    return [package.name for package in pending if package.state == "held" and _KERNEL_METAPACKAGE.match(package.name)]


def is_module_metapackage(name: str) -> bool:
    return bool(_MODULE_PREFIX.match(name)) and not _MODULE.fullmatch(name)


def _list_new_releases(install: Iterable[PackageUpdate], pattern: re.Pattern[str]) -> list[str]:
    """Return the release in the name of each package that matches `pattern`, unless that package is removed."""
    releases = []
    for package in install:
        match = pattern.fullmatch(package.name)
        if match and package.new:
            releases.append(match["release"])
    return releases


def _outdates_modules(package: PackageUpdate) -> bool:
    """Return whether this change removes a module, or changes the driver by more than its package's revision."""
    if not package.new:
        return bool(_MODULE.fullmatch(package.name))
    # In 550.120-0ubuntu1, the revision follows the dash.
    old_version = package.old.partition("-")[0]
    new_version = package.new.partition("-")[0]
    return package.name.startswith(_DRIVER_PREFIX) and old_version != new_version


def _split_numbers(release: str) -> list[int]:
    """Return the numbers in a release, by which releases sort: [6, 8, 0, 45] for `6.8.0-45-generic`."""
    return [int(number) for number in re.findall(r"[0-9]+", release)]
