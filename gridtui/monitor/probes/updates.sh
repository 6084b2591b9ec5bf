# Lists the pending updates from the cached package lists, in sections that begin with `@NAME`. It needs no root.
#
# updates.py sends packages.sh, which defines print_package_state, and then this file. It also parses the output.
# The monitor calls count_updates_and_exit. ops/updates.sh follows this file, and calls list_updates.
#
# The argument DETAIL is `all` or `brief`. `all` adds the sections that show which updates cannot be installed: those
# that an administrator has "held" at their version, and those that are "kept back" because of their dependencies.
# shellcheck disable=SC2016,SC2034,SC2086,SC3043
LC_ALL=C
PATH=$PATH:/usr/sbin:/sbin
export LC_ALL PATH
set -f
# Any of these makes a node a Proxmox node: VE, the Backup Server or the Mail Gateway.
PROXMOX_PACKAGES='proxmox-ve pve-manager proxmox-backup-server proxmox-mailgateway pmg-api'

# list_updates DETAIL: print the section @packages, the sections of the node's package manager, and @end.
list_updates() {
    local clock package_state
    # print_package_state reads $clock.
    clock=$(date +%s)
    package_state=$(print_package_state)
    printf '@packages\n%s\n' "$package_state"

    # The state begins with the name of the package manager, if the node has apt or dnf.
    case $package_state in
        apt*) list_apt_updates "$1" ;;
        dnf*) list_dnf_updates "$1" ;;
    esac
    echo @end
} 2>/dev/null

# List the updates with the detail `brief`, at the lowest priority, and exit. On a busy node that can take minutes, so a
# background process ($!) ends the script early if the controller, the machine that runs gridtui, disconnects.
count_updates_and_exit() {
    end_with_controller </dev/null >/dev/null &
    renice -n 19 -p $$ >/dev/null 2>&1
    list_updates brief </dev/null
    kill $!
    exit
}

# Write a dot to standard error each second. When that fails, because nobody reads it, end our whole process group.
end_with_controller() {
    # Otherwise the failed write would end this process with SIGPIPE, before it could end the others.
    trap '' PIPE
    # `sleep` must not keep standard error open after we have ended.
    while sleep 1 2>&-; do
        printf . >&2 || break
    done
    # $$ is the PID of the main script, even here. The minus sign selects its process group.
    kill -s TERM -- -$$
}

# ---- apt ----

# list_apt_updates DETAIL: print apt's @warnings and @sources, and the @versions of the packages that have an update.
# A Proxmox node also has the section @proxmox.
# With `all`, also print the sections of list_apt_obstacles. If apt fails, print only @error.
list_apt_updates() {
    local listing names proxmox_packages
    if ! listing=$(apt list --upgradable 2>&1); then
        printf '@error\n%s\n' "$listing"
        return
    fi
    # grep keeps the section's own line, and the only warnings that matter: about files that apt cannot read or open.
    printf '@warnings\n%s\n' "$listing" | grep -e ^@ -e '^W: .*\(read\|open\)'
    # `vim/stable 2:9.0-2 amd64 [upgradable from: 2:9.0-1]` becomes `vim:amd64`.
    names=$(printf '%s\n' "$listing" | sed -n 's|^\([^/ ]*\)/[^ ]* [^ ]* \([^ ]*\) \[upgradable.*|\1:\2|p')
    warn_of_missing_apt_lists

    echo @sources
    apt-cache policy
    proxmox_packages=$(list_proxmox_packages)
    if [ "$proxmox_packages" ]; then
        # This prints `NAME | VERSION | SOURCE` for each source that has one of them.
        echo @proxmox
        apt-cache madison $proxmox_packages
    fi
    [ "$names" ] || return 0

    echo @versions
    apt-cache policy $names
    if [ "$1" != brief ]; then
        list_apt_obstacles "$proxmox_packages"
    fi
}

# Print those of the PROXMOX_PACKAGES that are installed.
list_proxmox_packages() {
    local name
    for name in $PROXMOX_PACKAGES; do
        # dpkg keeps the list of files of a removed package, but not their checksums. This starts no process.
        if [ -e "/var/lib/dpkg/info/$name.md5sums" ]; then
            echo "$name"
        fi
    done
}

# Print an error for each source of apt whose package list has never been downloaded.
warn_of_missing_apt_lists() {
    local prefix
    # apt prints `'URL' FILE SIZE` for each file that it would download. Each source has one FILE such as
    # deb.debian.org_debian_dists_stable_InRelease. sed prints the part before `InRelease`, with which the names of all
    # lists of that source begin.
    for prefix in $(apt-get update --print-uris | sed -n 's/^[^ ]* \([^ ]*\)InRelease .*/\1/p'); do
        # The underscores in such a name stand for the slashes of the URL, which tr puts back.
        if [ -z "$(find /var/lib/apt/lists/ -maxdepth 1 -name "$prefix*")" ]; then
            echo "E: no package list from $prefix" | tr _ /
        fi
    done
}

# list_apt_obstacles PROXMOX_PACKAGES: print the packages that are @held, and the upgrades that are @possible. Those are
# the ones without a removal, except on a Proxmox node, which gets full upgrades.
# If apt cannot simulate the upgrade, print its errors as @warnings instead of @possible.
list_apt_obstacles() {
    local simulation upgrade='upgrade --with-new-pkgs'
    [ -z "$1" ] || upgrade=dist-upgrade
    echo @held
    apt-mark showhold
    # -s only simulates, and prints `Inst NAME ...` for each package. `^@` keeps the line that begins the section.
    if simulation=$(apt-get -s -q $upgrade 2>&1); then
        printf '@possible\n%s\n' "$simulation" | grep -e ^@ -e '^Inst '
    else
        printf '@warnings\n%s\n' "$simulation" | grep -e ^@ -e '^E: '
    fi
}

# ---- dnf ----

# list_dnf_updates DETAIL: print the updates that are @available, held ones included, and the security @advisories.
# With `all`, also print the updates that are @allowed, and the @installed versions. If dnf fails, print @error.
list_dnf_updates() {
    # $with_held has the options that make dnf also show held packages. check_dnf_updates sets $listing.
    local listing with_held='--disableexcludes=all --disableplugin=versionlock'
    # $from_cache has those that make it read root's cached lists. root has checked their signatures when it downloaded
    # them. With repo_gpgcheck, another login would have to import the keys first, and would skip such a source.
    local from_cache='-q -C --setopt=*.repo_gpgcheck=0'
    case $(readlink -f "$(command -v dnf)") in
        */dnf5)
            with_held='--setopt=disable_excludes=*'
            # Otherwise dnf 5 copies the lists to the login's home once, and with -C never looks at root's again.
            from_cache="$from_cache --setopt=cachedir=$(find_dnf5_cache)"
            ;;
    esac

    # dnf would silently skip a source whose list it lacks. So first forbid skipping. If that fails, the error becomes
    # our warning, and the second attempt may skip.
    if ! check_dnf_updates $with_held --setopt=*.skip_if_unavailable=0; then
        printf '@warnings\n%s\n' "$listing"
        if ! check_dnf_updates $with_held; then
            printf '@error\n%s\n' "$listing"
            return
        fi
    fi
    printf '@available\n%s\n' "$listing"

    if has_dnf_advisories && listing=$(dnf $from_cache $with_held updateinfo list --security); then
        printf '@advisories\n%s\n' "$listing"
    fi
    [ "$1" != brief ] || return 0

    # Without $with_held, dnf lists only the updates that are not held.
    listing=$(dnf $from_cache check-update)
    if is_dnf_success $?; then
        printf '@allowed\n%s\n' "$listing"
    fi
    echo @installed
    list_installed_rpms
}

# check_dnf_updates OPTION...: set the caller's $listing to the output and errors of `dnf check-update`.
# Fails if dnf does.
# Reads the caller's $from_cache.
check_dnf_updates() {
    listing=$(dnf $from_cache "$@" check-update 2>&1)
    is_dnf_success $?
}

# Print the directory in which dnf 5 keeps root's lists: its setting system_cachedir; see dnf5.conf(5).
find_dnf5_cache() {
    sed -n 's/^system_cachedir *= *//p' /etc/dnf/dnf.conf | grep . || echo /var/cache/libdnf5
}

# is_dnf_success STATUS: succeed if `dnf check-update` has worked. It exits with 100 if there are updates.
is_dnf_success() {
    [ "$1" = 0 ] || [ "$1" = 100 ]
}

# Succeed if any source of dnf has published advisories.
has_dnf_advisories() {
    find /var/cache/dnf /var/cache/libdnf5 -name '*updateinfo*' | grep -q .
}

# Print `NAME VERSION` for each package, in the order of installation. So the latest of several kernels comes last.
list_installed_rpms() {
    rpm -qa --qf '%{INSTALLTIME} %{NAME} %{EVR}\n' | sort -n | cut -d ' ' -f 2-
}
