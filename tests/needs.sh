#!/bin/sh
# Install what PROGRAMs need: tests/needs.sh PROGRAM...
#
# For Debian and Ubuntu (apt-get) and Fedora (dnf). Does nothing, and needs no rights, when all of them are there.
# Otherwise it lists the packages and asks, unless CI is set.
# A service that comes with a new package is neither started nor enabled: a test that wants sshd starts its own.
# Ends with 1 and one line when it cannot.
set -u
PATH=$PATH:/usr/local/sbin:/usr/sbin:/sbin

fail() {
    echo "needs.sh: $*" >&2
    exit 1
}

# Whether PROGRAM is here already.
present() {
    case $1 in
        node_exporter) command -v node_exporter || command -v prometheus-node-exporter ;;
        debootstrap) command -v debootstrap && ls /usr/share/keyrings/debian-archive-keyring.* ;;
        nagios4) command -v nagios4 || command -v nagios ;;
        # moreutils has another program of that name.
        parallel) parallel --version | grep GNU ;;
        dockerd) command -v dockerd && command -v docker && command -v iptables ;;
        *) command -v "$1" ;;
    esac >/dev/null 2>&1
}

# The packages of PROGRAM.
debian() {
    case $1 in
        sshd) echo openssh-server ;;
        ssh | ssh-keygen | ssh-agent | ssh-add | scp | sftp) echo openssh-client ;;
        ping) echo iputils-ping ;;
        kinit) echo krb5-user ;;
        ip | ss | tc) echo iproute2 ;;
        free | ps | uptime) echo procps ;;
        script) echo bsdutils ;;
        tpm2_quote) echo tpm2-tools ;;
        clush | nodeset) echo clustershell ;;
        parallel-ssh) echo pssh ;;
        docker | dockerd)
            # Only what is missing: docker.io would conflict with a Docker from elsewhere.
            present iptables || echo iptables
            command -v dockerd >/dev/null || echo docker.io
            # From Debian 13 on the client is a package of its own.
            if ! present docker; then
                if apt-cache show docker-cli 2>/dev/null | grep -q .; then
                    echo docker-cli
                else
                    echo docker.io
                fi
            fi
            ;;
        debootstrap) echo debootstrap debian-archive-keyring ;;
        node_exporter) echo prometheus-node-exporter ;;
        promtool)
            # From Debian 13 on it is a package of its own.
            if apt-cache show promtool 2>/dev/null | grep -q .; then
                echo promtool
            else
                echo prometheus
            fi
            ;;
        chromedriver) echo chromium-driver ;;
        man) echo man-db ;;
        groff) echo groff-base ;;
        icinga2) echo icinga2-bin ;;
        nagios4) echo nagios4-core ;;
        systemd-analyze) echo systemd ;;
        *) echo "$1" ;;
    esac
}

fedora() {
    case $1 in
        sshd) echo openssh-server ;;
        ssh | ssh-keygen | ssh-agent | ssh-add | scp | sftp) echo openssh-clients ;;
        ping) echo iputils ;;
        kinit) echo krb5-workstation ;;
        ip | ss) echo iproute ;;
        tc) echo iproute-tc ;;
        free | ps | uptime) echo procps-ng ;;
        script) echo util-linux ;;
        tpm2_quote) echo tpm2-tools ;;
        clush | nodeset) echo clustershell ;;
        parallel-ssh) echo pssh ;;
        docker | dockerd)
            present iptables || echo iptables-nft
            command -v dockerd >/dev/null || echo moby-engine
            present docker || echo docker-cli
            ;;
        csh) echo tcsh ;;
        debootstrap) echo debootstrap debian-keyring ;;
        node_exporter) echo node-exporter ;;
        promtool) echo prometheus ;;
        man) echo man-db ;;
        groff) echo groff-base ;;
        nagios4) echo nagios ;;
        systemd-analyze) echo systemd ;;
        pdsh) echo pdsh pdsh-rcmd-ssh ;;
        shellcheck) echo ShellCheck ;;
        *) echo "$1" ;;
    esac
}

missing=
for program; do
    present "$program" || missing="$missing $program"
done
[ -n "$missing" ] || exit 0
case "$missing " in
    *" micromamba "*)
        fail "micromamba is missing, and no distribution packages it; fix: see https://mamba.readthedocs.io"
        ;;
esac

if command -v apt-get >/dev/null; then
    family=debian
elif command -v dnf >/dev/null; then
    family=fedora
else
    fail "missing:$missing; this is neither Debian, Ubuntu nor Fedora: install them by hand"
fi

list_wanted() {
    for program in $missing; do
        if [ $family = debian ]; then
            debian "$program"
        else
            fedora "$program"
        fi
    done | sort -u | xargs
}

list_installed() {
    if [ $family = debian ]; then
        dpkg-query --show --showformat '${db:Status-Status} ${Package}\n' | sed -n 's/^installed //p'
    else
        rpm --query --all --queryformat '%{NAME}\n'
    fi
}

# Packages that this machine has are neither upgraded on request nor removed.
APT_INSTALL="apt-get -qq -y --no-install-recommends --no-upgrade --no-remove install"

echo "needs.sh: missing:$missing" >&2
echo "needs.sh: to install: $(list_wanted)" >&2
# shellcheck disable=SC2046 # a list of names, split on purpose
if [ $family = debian ] && plan=$($APT_INSTALL --simulate $(list_wanted) 2>/dev/null); then
    echo "needs.sh: with their dependencies: $(echo "$plan" | awk '$1 == "Inst" { print $2 }' | xargs)" >&2
else
    echo "needs.sh: and whatever they depend on" >&2
fi

sudo=
if [ "$(id -u)" != 0 ]; then
    command -v sudo >/dev/null ||
        fail "only root may install packages, and there is no sudo; fix, as root: tests/needs.sh$missing"
    sudo=sudo
    [ -t 0 ] || sudo="sudo -n" # nobody is there to type a password
fi
case ${CI:-} in
    "" | false | 0)
        [ -t 0 ] ||
            fail "nothing was installed, because there is no terminal to ask on; fix: CI=true tests/needs.sh$missing"
        printf 'Install them? [y/N] ' >&2
        read -r answer || answer=
        case $answer in
            [yY] | [yY][eE][sS]) ;;
            *) fail "nothing was installed" ;;
        esac
        ;;
esac
$sudo true || fail "sudo failed; fix, as root: tests/needs.sh$missing"

# Packages enable their services. Those of new packages are disabled again, also where they came as a dependency.
disable_new_services() {
    for package in $(list_installed | grep -vxF "$before" | grep -vE '^(systemd|dbus|udev)'); do
        if [ $family = debian ]; then
            dpkg-query --listfiles "$package"
        else
            rpm --query --list "$package"
        fi
    done | while read -r file; do
        case $file in
            */systemd/system/*/*) ;;
            */systemd/system/*.service | */systemd/system/*.socket | */systemd/system/*.timer | */systemd/system/*.path)
                $sudo systemctl disable "${file##*/}"
                ;;
            /etc/init.d/?*) $sudo update-rc.d "${file##*/}" disable ;;
        esac </dev/null >/dev/null 2>&1
    done
}

# invoke-rc.d(8): 101 forbids a package to start its service. A policy that the machine has is left as it is.
policy=/usr/sbin/policy-rc.d
if [ $family != debian ] || [ -e "$policy" ]; then
    policy=
fi
before=$(list_installed)
trap 'disable_new_services; [ -z "$policy" ] || $sudo rm -f "$policy"' EXIT
trap 'exit 1' HUP INT TERM
if [ -n "$policy" ]; then
    printf '#!/bin/sh\nexit 101\n' | $sudo tee "$policy" >/dev/null
    $sudo chmod 755 "$policy"
fi

# shellcheck disable=SC2046,SC2086 # lists of words, split on purpose
if [ $family = debian ]; then
    # A third-party source that is out of order must not keep Debian's own packages from us.
    $sudo apt-get -qq update </dev/null || true
    log=$($sudo env DEBIAN_FRONTEND=noninteractive $APT_INSTALL -o DPkg::Lock::Timeout=300 -o Acquire::Retries=3 \
        $(list_wanted) </dev/null 2>&1)
else
    log=$($sudo dnf -q -y --setopt=install_weak_deps=False install $(list_wanted) </dev/null 2>&1)
fi || {
    echo "$log" | tail -n 5 >&2
    fail "cannot install: $(list_wanted)"
}

for program in $missing; do
    present "$program" || fail "$program is still missing after the installation"
done
