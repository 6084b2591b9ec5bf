# shellcheck shell=sh disable=SC2016 # the quoted programs are for awk and dpkg
# Finds the new kernels that would boot without NVIDIA's module. It is the one rule for `gridtui updates` and for
# automatic updates. This file only defines functions, which change nothing. It is put in front of hold.sh, updates.sh
# and gridtui/ops/updates.sh.
#
# Ubuntu ships that module in one package for each kernel, such as linux-modules-nvidia-550-open-6.8.0-45-generic.
# The end of that name, 6.8.0-45-generic, is the kernel's "release". The package needs one exact version of the
# driver, but no kernel depends on it. So if the driver must wait, apt installs the kernel alone.

# Prints the names of the packages that dpkg has installed, completely or in part.
# A package in the state config-files is removed, and has only left its configuration.
list_dpkg_packages() {
    dpkg-query -W -f '${db:Status-Status} ${Package}\n' |
        awk '$1 != "config-files" && $1 != "not-installed" { print $2 }'
}

# Succeeds if this node gets NVIDIA's module from a Debian package for each kernel.
# It does not need those if it has DKMS, which builds the module for any kernel.
needs_module_packages() {
    list_dpkg_packages | awk '
        /^linux-modules-nvidia-[0-9]/ { has_packages = 1 }
        /^nvidia-.*dkms/ { has_dkms = 1 }
        END { if (!has_packages || has_dkms) exit 1 }
    '
}

# Succeeds if this node gets NVIDIA's module from a prebuilt rpm package.
# With akmods, it also has packages named kmod-nvidia-RELEASE, but builds them itself for any kernel, as with DKMS.
needs_kmod_packages() {
    rpm -qa --qf '%{NAME}\n' '*nvidia*' | awk '
        /^kmod-nvidia|^nvidia.*-kmod$/ { has_packages = 1 }
        /dkms|^akmod-/ { builds_modules = 1 }
        END { if (!has_packages || builds_modules) exit 1 }
    '
}

# Reads the output of `apt-get --simulate`, and prints the release of each kernel that it installs without a module.
# A kernel that is older than one with a module does not count, because the newest one boots.
list_kernels_without_module() {
    # label_kernels gets the installed packages, and then the input. It prints `RELEASE complete` or `RELEASE lacking`.
    {
        list_dpkg_packages | sed 's/^/Have /'
        cat
    } | label_kernels | LC_ALL=C sort -V | awk '
        # The kernels come from the oldest to the newest. Each complete one cancels those before it.
        $2 == "complete" { releases = "" }
        $2 == "lacking" { releases = releases $1 "\n" }
        END { printf "%s", releases }
    '
}

# Reads `Have PACKAGE` for the installed packages, and then apt's plan, with `Inst PACKAGE` and `Remv PACKAGE`.
# Prints `RELEASE complete` for each kernel that will have a module, and `RELEASE lacking` for each new one without.
label_kernels() {
    awk '
        {
            action = $1
            package = $2
        }
        action != "Have" && action != "Inst" && action != "Remv" { next }

        # A package with a module. Its name ends in a dash and the release.
        package ~ /^linux-modules-nvidia-[0-9]/ {
            dash_position = match(package, /-[0-9]+[.][0-9]+[.][0-9]+-[0-9]+-.*/)
            if (action == "Remv") {
                delete release_of_module[package]
            } else if (dash_position) {
                release_of_module[package] = substr(package, dash_position + 1)
            }
        }

        # A package with a kernel. It is new if no line `Have` has named it before.
        package ~ /^linux-image-(unsigned-)?[0-9]/ {
            release = package
            sub(/^linux-image-(unsigned-)?/, "", release)
            if (!(release in is_new)) is_new[release] = (action == "Inst")
        }

        END {
            for (package in release_of_module) has_module[release_of_module[package]] = 1
            for (release in is_new) {
                if (release in has_module) {
                    print release, "complete"
                } else if (is_new[release]) {
                    print release, "lacking"
                }
            }
        }
    '
}
