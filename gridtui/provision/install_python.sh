# Installs a Python that can run Ansible's modules, with the node's package manager. Runs as root.
# scripts.py sets these variables before this text:
#
#   oldest_minor   the oldest minor version of Python 3 that is good enough, such as 9
#   minors         the minor versions to try, beginning with the newest, such as `12 11 10 9`
#
# It also succeeds if the distribution has only older versions. The controller then reports that.
# shellcheck disable=SC2154 # scripts.py sets the variables
LC_ALL=C
DEBIAN_FRONTEND=noninteractive
PATH="$PATH:/usr/local/sbin:/usr/sbin:/sbin"
export LC_ALL DEBIAN_FRONTEND PATH
NO_PACKAGE_MANAGER=31

# No program may wait for input, and all output goes to standard error.
exec </dev/null >&2

# Succeeds if a program of this name is installed.
has_command() {
    command -v "$1" >/dev/null 2>&1
}

# Sets $package_manager to the name of the node's package manager. Fails if it has none that we know.
find_package_manager() {
    for package_manager in apt-get dnf yum zypper apk pacman; do
        if has_command "$package_manager"; then
            return 0
        fi
    done
    return 1
}

# Installs the given packages with apt. It waits up to two minutes for another program that holds apt's lock.
# Since Ubuntu 24.04, apt would let needrestart restart the services with outdated libraries, even those of jobs.
install_with_apt() {
    NEEDRESTART_SUSPEND=1 apt-get -q -y -o DPkg::Lock::Timeout=120 --no-install-recommends install "$@"
}

# Completes an interrupted installation, and updates apt's lists of packages.
refresh_apt() {
    dpkg --configure -a
    apt-get -q update
}

# Makes sure that a node with apt has the distribution's python3. Fails if that cannot be installed.
prepare_apt() {
    if has_command python3; then
        # This python3 may be too old, and apt finds a newer one only with current lists.
        # Ignore a failure, because we may not need the lists at all.
        refresh_apt
        return 0
    fi
    # Refreshing is slow, so try without it first.
    if install_with_apt python3 python3-apt; then
        return 0
    fi
    refresh_apt || return
    install_with_apt python3 python3-apt
}

# Installs one package with $package_manager.
install_package() {
    local name="$1"
    case $package_manager in
        apt-get)
            # apt takes an unknown name with a dot for a regular expression, so check that the name exists.
            apt-cache pkgnames "$name" | grep -qxF "$name" || return
            install_with_apt "$name"
            ;;
        dnf) dnf -q -y install "$name" ;;
        yum) yum -q -y install "$name" ;;
        zypper) zypper -n -q install "$name" ;;
        apk) apk add --quiet "$name" ;;
        pacman) pacman -Sy --noconfirm --quiet "$name" ;;
    esac
}

# Succeeds if this Python runs, has the module json, and is at least version 3.$oldest_minor.
is_usable_python() {
    local python="$1"
    "$python" -c "import sys, json; sys.exit(sys.version_info < (3, $oldest_minor))" 2>/dev/null
}

# Installs the newest usable Python among $minors beside the system's own, if the distribution has one.
# EL8, SLES 15 and Ubuntu 20.04 do. Their packages have names such as python3.12 or python39.
install_newer_python() {
    local minor
    for minor in $minors; do
        if install_package "python3.$minor" || install_package "python3$minor"; then
            if is_usable_python "python3.$minor"; then
                return
            fi
        fi
    done
}

if ! find_package_manager; then
    echo "no apt-get, dnf, yum, zypper, apk or pacman"
    exit $NO_PACKAGE_MANAGER
fi
if [ "$package_manager" = apt-get ]; then
    prepare_apt || exit
fi

if ! is_usable_python python3; then
    install_package python3 || exit
fi
if ! is_usable_python python3; then
    install_newer_python
fi
exit 0
