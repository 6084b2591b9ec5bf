# The probe `packages`: the age of the package lists, and packages that dpkg has left unconfigured ("broken").
# packages.py parses the output.
# It is part of the probe loop. loop.sh has the rules, and defines begin_section, $time_limit and $clock (the node's
# time in seconds, perhaps with a fraction). updates.sh also calls print_package_state, outside the loop.
#
# Searching dpkg's database is costly. If nothing in it is broken, $packages_finding is set to the database's ctime, and
# there is no further search until that changes. The mtime would not do, because a restored copy can keep it.
# $packages_finding lasts from one `gridtui check` to the next.
# shellcheck disable=SC2086,SC2154

# Print the section of this probe. It ends with `down UNIT` and `disabled UNIT` for the services that an upgrade by
# gridtui has left so, and with `unsure` if there may be more. While such an upgrade runs, it also has `upgrading`.
probe_packages() {
    begin_section packages
    print_package_state
    # ops/updates.sh leaves both files. `program` is that script itself, which this loop has no room for.
    if [ -s $upgrade/down ]; then
        $time_limit sh $upgrade/program down || echo unsure
    fi
}

# Print `apt CLOCK` or `dnf CLOCK`, the times of the database and the lists, and the broken packages. If the last
# upgrade by gridtui has failed, also print `failed TIME`. Sets $upgrade to that upgrade's folder.
# File name patterns are off in the loop. `set +f` turns them on for the functions that this one calls.
print_package_state() {
    set +f
    if [ -s /var/lib/dpkg/status ] && command -v apt-get >/dev/null; then
        print_apt_times
        print_broken_packages
    elif command -v dnf >/dev/null; then
        print_dnf_times
        # A node with dnf may also have packages of dpkg. print_broken_packages needs $dpkg_ctime.
        if [ -s /var/lib/dpkg/status ]; then
            dpkg_ctime=$(stat -L -c %Z /var/lib/dpkg/status)
            print_broken_packages
        fi
    fi
    # ops/updates.sh writes `failed TIME` there.
    upgrade=/var/lib/gridtui-upgrade
    if [ -r $upgrade/failed ]; then
        cat $upgrade/failed
    fi
    set -f
}

# Print `apt CLOCK`. Then print `MTIME CTIME` of dpkg's database, of the folder of the lists, of each list, and of the
# file that `gridtui updates --refresh` leaves. Sets $dpkg_ctime.
print_apt_times() {
    # The lists of third parties say nothing about the distribution's, so we prefer those with its security updates.
    apt_lists=/var/lib/apt/lists
    # "$@" gets the files of the first pattern that matches any.
    set -- $apt_lists/*security*Release
    [ -e "$1" ] || set -- $apt_lists/*Release
    [ -e "$1" ] || set -- $apt_lists/*Packages*

    apt_times=$(stat -L -c '%Y %Z' /var/lib/dpkg/status $apt_lists "$@" $apt_lists/gridtui-refreshed)
    printf 'apt %s\n%s\n' "$clock" "$apt_times"

    # Take the second number of the first line.
    dpkg_ctime=${apt_times#* }
    dpkg_ctime=${dpkg_ctime%%[!0-9]*}
}

# Print `dnf CLOCK`, the time of rpm's database (or 0), and then twice the time of the newest list.
# packages.py takes the first copy as the time of the last refresh, and the second as that of the lists.
print_dnf_times() {
    echo "dnf $clock"
    # The database's path depends on the version of rpm. Take the newest that exists.
    rpm_database=/var/lib/rpm/Packages
    for path in /var/lib/rpm/rpmdb.sqlite /usr/lib/sysimage/rpm/rpmdb.sqlite; do
        # shellcheck disable=SC3013
        if [ ! -e $rpm_database ] || [ $path -nt $rpm_database ]; then
            rpm_database=$path
        fi
    done
    stat -c %Y $rpm_database || echo 0

    # Prefer the lists of the distribution: `updates-HASH` in Fedora, and `baseos` in Red Hat and its relatives.
    # The loop prints the times for the first pattern that matches. sed prints the last line, the newest time, twice.
    for repository in 'updates-????????????????' '*baseos*' '*'; do
        if stat -c %Y /var/cache/*dnf*/$repository/repodata/*primary*; then
            break
        fi
    done | sort -n | sed -n '$p;$p'
}

# Print `Package: NAME` for each broken package, and `interrupted` if dpkg was.
# While dpkg is at work, such states are normal, and only `busy` is printed.
print_broken_packages() {
    # This first call only asks whether anything is broken. It must not be in a pipeline, whose subshell would lose the
    # update of $packages_finding.
    find_broken_packages >/dev/null || return 0
    if is_dpkg_at_work; then
        echo busy
    else
        find_broken_packages | grep -e ^Package: -e ^interrupted | sed 200q
    fi
}

# Print the first lines of each broken package in dpkg's database, and `interrupted` if dpkg has left a journal of
# unfinished changes. Succeed if there is either.
# $dpkg_ctime is the database's ctime now. $packages_finding is its ctime at the last search that found nothing, or
# empty. If the two are equal, the database is not searched again.
find_broken_packages() {
    # This is grep's status: 0 if it has found something, and 1 if it has not.
    search_status=1
    if [ -z "$packages_finding" ] || [ "$packages_finding" != "$dpkg_ctime" ]; then
        packages_finding=
        # A broken package has a line such as `Status: install ok half-configured`, shortly after its `Package: NAME`.
        grep -B 3 -E '^Status: [a-z]+ (reinstreq|ok (half-|unpacked|triggers-))' /var/lib/dpkg/status
        search_status=$?
        # A ctime has whole seconds. Remember it only once that second is safely over, or a further change could get the
        # same time. ${clock%.*} is the time now, without its fraction.
        if [ $search_status = 1 ] && [ "$dpkg_ctime" -lt $((${clock%.*} - 1)) ]; then
            packages_finding=$dpkg_ctime
        fi
    fi

    for journal in /var/lib/dpkg/updates/[0-9]*; do
        if [ -e "$journal" ]; then
            echo interrupted
            return 0
        fi
    done
    return $search_status
}

# Succeed if dpkg runs, or if a program such as apt holds its lock. /proc/locks names a file as `MAJOR:MINOR:INODE`.
is_dpkg_at_work() {
    if grep -qx dpkg /proc/[0-9]*/comm; then
        return 0
    fi
    lock_inode=$(stat -c %i /var/lib/dpkg/lock-frontend || echo none)
    grep -q ":$lock_inode " /proc/locks
}
