# Lists pending updates from the cached package lists, in sections that begin with `@NAME`. Needs no root.
# It follows `SETUP` of packages.py. With the argument `brief`, it leaves out what only tells held and kept-back updates apart.
# shellcheck disable=SC2016,SC2034,SC2086,SC3043
LC_ALL=C
PATH=$PATH:/usr/sbin:/sbin
export LC_ALL PATH
set -f

list_apt_updates() {
    local listing names source
    listing=$(apt list --upgradable 2>&1) || { printf '@error\n%s\n' "$listing" && return; }
    printf '@warnings\n%s\n' "$listing" | grep -e ^@ -e '^W: .*\(read\|open\)'
    names=$(printf '%s\n' "$listing" | sed -n 's|^\([^/ ]*\)/[^ ]* [^ ]* \([^ ]*\) \[upgradable.*|\1:\2|p')
    for source in $(apt-get update --print-uris | sed -n 's/^[^ ]* \([^ ]*\)InRelease .*/\1/p'); do
        [ "$(find /var/lib/apt/lists/ -maxdepth 1 -name "$source*")" ] || echo "E: no package list from $source" | tr _ /
    done
    echo @sources
    apt-cache policy
    [ "$names" ] || return 0
    echo @versions
    apt-cache policy $names
    [ "$1" != brief ] || return 0
    echo @held
    apt-mark showhold
    listing=$(apt-get -s -q upgrade --with-new-pkgs 2>&1) || { printf '@warnings\n%s\n' "$listing" | grep -e ^@ -e '^E: ' && return; }
    printf '@possible\n%s\n' "$listing" | grep -e ^@ -e '^Inst '
}

list_dnf_updates() {
    local listing everything='--disableexcludes=all --disableplugin=versionlock'
    case $(readlink -f "$(command -v dnf)") in */dnf5) everything='--setopt=disable_excludes=*' ;; esac
    # dnf would silently leave out a source without a list.
    listing=$(dnf -q -C $everything --setopt=*.skip_if_unavailable=0 check-update 2>&1)
    case $? in 0 | 100) ;; *) printf '@warnings\n%s\n' "$listing" && listing=$(dnf -q -C $everything check-update 2>&1) ;; esac
    case $? in 0 | 100) printf '@available\n%s\n' "$listing" ;; *) printf '@error\n%s\n' "$listing" && return ;; esac
    if find /var/cache/dnf /var/cache/libdnf5 -name '*updateinfo*' | grep -q . && listing=$(dnf -q -C $everything updateinfo list --security); then
        printf '@advisories\n%s\n' "$listing"
    fi
    [ "$1" != brief ] || return 0
    listing=$(dnf -q -C check-update)
    case $? in 0 | 100) printf '@allowed\n%s\n' "$listing" ;; esac
    echo @installed
    list_installed_rpms
}

list_installed_rpms() { # of several kernels, the latest comes last
    rpm -qa --qf '%{INSTALLTIME} %{NAME} %{EVR}\n' | sort -n | cut -d ' ' -f 2-
}

list_updates() {
    local d packages
    d=$(date +%s)
    packages=$(pk)
    printf '@packages\n%s\n' "$packages"
    case $packages in apt*) list_apt_updates "$1" ;; dnf*) list_dnf_updates "$1" ;; esac
    echo @end
} 2>/dev/null
