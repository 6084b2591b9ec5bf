# shellcheck shell=sh disable=SC2016
# Which new kernels would boot without NVIDIA's module: the one rule for `gridtui updates` and for automatic updates. Changes nothing.
#
# Ubuntu ships that module in one package for each kernel, such as linux-modules-nvidia-550-server-open-6.8.0-45-generic. It needs
# one exact version of the driver, but no kernel depends on it. So if the driver must wait, apt installs the kernel alone.

list_dpkg_packages() {
    dpkg-query -W -f '${db:Status-Status} ${Package}\n' | awk '$1 != "config-files" && $1 != "not-installed" { print $2 }'
}

# DKMS builds the module for any kernel.
needs_module_packages() {
    list_dpkg_packages | awk '
        /^linux-modules-nvidia-[0-9]/ { has_packages = 1 }
        /^nvidia-.*dkms/ { has_dkms = 1 }
        END { exit !(has_packages && !has_dkms) }'
}

# The same for rpm. akmods builds packages named kmod-nvidia-RELEASE on the node.
needs_kmod_packages() {
    rpm -qa --qf '%{NAME}\n' '*nvidia*' | awk '
        /^kmod-nvidia|^nvidia.*-kmod$/ { has_packages = 1 }
        /dkms|^akmod-/ { builds_modules = 1 }
        END { exit !(has_packages && !builds_modules) }'
}

# Read the output of `apt-get -s`, and print the release of each kernel that it installs without a module.
# A kernel that is older than one with a module does not count, because the newest one boots.
list_kernels_without_module() {
    {
        list_dpkg_packages | sed 's/^/Have /'
        cat
    } | label_kernels | LC_ALL=C sort -V | awk '
        $2 == "complete" { releases = "" }
        $2 == "lacking" { releases = releases $1 "\n" }
        END { printf "%s", releases }'
}

# Print `RELEASE complete` for each kernel that will have a module, and `RELEASE lacking` for each new one that will not.
label_kernels() {
    awk '
        $1 != "Have" && $1 != "Inst" && $1 != "Remv" { next }
        $2 ~ /^linux-modules-nvidia-[0-9]/ && match($2, /-[0-9]+[.][0-9]+[.][0-9]+-[0-9]+-.*/) {
            module_release[$2] = substr($2, RSTART + 1)
            if ($1 == "Remv") delete module_release[$2]
        }
        $2 ~ /^linux-image-(unsigned-)?[0-9]/ {
            release = $2
            sub(/^linux-image-(unsigned-)?/, "", release)
            if (!(release in is_new)) is_new[release] = ($1 == "Inst")
        }
        END {
            for (name in module_release) has_module[module_release[name]]
            for (release in is_new) {
                if (release in has_module) print release, "complete"
                else if (is_new[release]) print release, "lacking"
            }
        }'
}
