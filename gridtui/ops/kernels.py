"""Which kernel a node boots after an upgrade, and whether that kernel then has an NVIDIA module that fits the driver."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from ..model import clean
from ..monitor.probes.updates import PackageUpdate

# Ubuntu's packages. A metapackage has no release in its name, and depends on the package of the newest kernel.
_IMAGE = re.compile(r"linux-image-(?:unsigned-)?(\d.*)")
_IMAGE_METAPACKAGE = re.compile(r"linux-image-(?!unsigned-)(\D.*)")
_MODULE_PREFIX = re.compile(r"linux-modules-nvidia-\d")
_MODULE = re.compile(r"(?P<series>linux-modules-nvidia-\d.*?)-(?P<release>\d+\.\d+\.\d+-\d+-.*)")
_KERNEL_METAPACKAGE = re.compile(r"linux-(image-)?(generic|virtual|lowlatency|oem|nvidia|aws|azure|gcp|oracle)\b")
_DRIVER_PREFIX = "nvidia-kernel-common-"
_OTHER_MODULE = re.compile(r"nvidia.*(dkms|kmod)|kmod-nvidia")


@dataclass(frozen=True, slots=True)
class Kernels:
    """What root sees on a node before its upgrade."""

    running: str = ""
    newest: str = ""
    pinned: tuple[str, ...] = ()
    """The releases that GRUB boots even if a newer one is installed."""
    is_pinned_once: bool = False
    """Whether `grub-reboot` has chosen the first of them."""
    packages: tuple[str, ...] = ()
    """The installed kernels and modules. Empty unless the modules are Ubuntu's prebuilt ones."""

    def list_next(self, install: Iterable[PackageUpdate]) -> tuple[str, ...]:
        """Return the releases that may boot after `install`."""
        if self.pinned:
            return self.pinned
        images = (_IMAGE.fullmatch(package.name) for package in install if package.new)
        releases = [self.newest, *(image[1] for image in images if image)]
        return (max(releases, key=_split_numbers),)

    def loses_module(self, install: Sequence[PackageUpdate], needs_kmod: bool) -> bool:
        """Whether `install` changes the driver, and a kernel that may boot next would have no module for it."""
        if self.packages:
            modules = (_MODULE.fullmatch(package.name) for package in install if package.new)
            rebuilt = {module["release"] for module in modules if module}
            return any(map(_outdates_modules, install)) and not rebuilt.issuperset(self.list_next(install))
        if not any(_OTHER_MODULE.search(package.name) for package in install):
            return False
        if needs_kmod:  # rpm cannot tell which kernels the new module fits
            return bool(self.pinned)
        # DKMS may build only for the running kernel and the newest one.
        return any(release != self.running for release in self.pinned)

    def may_bring_module(self, install: Sequence[PackageUpdate], drivers: Sequence[str]) -> bool:
        """Whether `install` may help a node whose next kernel lacks its module."""
        names = [package.name for package in install if package.new]
        release = self.list_next(install)[0]
        if any(name.endswith(f"-{release}") for name in names):  # a new kernel, its module, or headers for DKMS
            return True
        if self.packages:
            return False
        has_rpm_kernel = not self.pinned and any(name.startswith("kernel") for name in names)
        return has_rpm_kernel or any(name in drivers for name in names)

    def find_missing_metapackage(self) -> str:
        """Return the package that would bring the module of each new kernel, if none such is installed."""
        modules = [_MODULE.fullmatch(name) for name in self.packages if _MODULE_PREFIX.match(name)]
        flavours = [image[1] for name in self.packages if (image := _IMAGE_METAPACKAGE.fullmatch(name))]
        series = [module["series"] for module in modules if module]
        has_metapackage = None in modules
        if has_metapackage or not (series and flavours):
            return ""
        return f"{series[-1]}-{flavours[-1]}"

    def explain_held_driver(
        self, install: Iterable[PackageUpdate], pending: Iterable[PackageUpdate], manager: str
    ) -> str:
        """Say why the next kernel would have no module for the new driver, and what to do."""
        release = self.list_next(install)[0]
        if self.pinned:
            if self.is_pinned_once:
                unpin = f"{'grub' if manager == 'apt' else 'grub2'}-editenv - unset next_entry"
            elif manager == "apt":
                unpin = "GRUB_DEFAULT=0 in /etc/default/grub, then update-grub"
            else:
                unpin = f"grubby --set-default /boot/vmlinuz-{self.newest}"
            return f"GRUB is pinned to the kernel {release}, which would lose its module; fix: unpin it ({unpin})"
        reason = f"the kernel {release} boots next, and would have no module for it"
        held = list_held_metapackages(pending)
        if held:
            return f"{reason}; fix: apt-mark unhold {' '.join(held)}"
        missing = self.find_missing_metapackage()
        if missing:
            return f"{reason}; fix: apt install {missing}"
        return reason


def parse_kernels(sections: Mapping[str, str], manager: str) -> Kernels:
    def read(section: str) -> list[str]:
        return [clean(word, 200) for word in sections.get(section, "").split()]

    newest = "".join(read("newest_kernel"))
    once = read("pinned_once")
    default = read("pinned")
    if manager != "apt":  # these systems save each new kernel as the default
        default = [release for release in default if release != newest]
    return Kernels(
        running="".join(read("running_kernel")),
        newest=newest,
        pinned=tuple(dict.fromkeys(once + default)),
        is_pinned_once=bool(once),
        packages=tuple(read("kernel_packages")),
    )


def has_module_driver(packages: Iterable[PackageUpdate]) -> bool:
    """Whether one of them is the driver that Ubuntu's modules depend on."""
    return any(package.name.startswith(_DRIVER_PREFIX) for package in packages)


def list_held_metapackages(pending: Iterable[PackageUpdate]) -> list[str]:
    return [package.name for package in pending if package.state == "held" and _KERNEL_METAPACKAGE.match(package.name)]


def is_module_metapackage(name: str) -> bool:
    return bool(_MODULE_PREFIX.match(name)) and not _MODULE.fullmatch(name)


def _outdates_modules(package: PackageUpdate) -> bool:
    """Whether it removes a module, or changes the driver by more than the revision of its package."""
    if not package.new:
        return bool(_MODULE.fullmatch(package.name))
    return package.name.startswith(_DRIVER_PREFIX) and package.old.split("-")[0] != package.new.split("-")[0]


def _split_numbers(release: str) -> list[int]:
    return [int(number) for number in re.findall(r"[0-9]+", release)]
