#!/bin/sh
# Package repositories on a node itself, for apt and dnf.
#
#   repository deb SUITE NAME VERSION [FIELD]...   SUITE is `lab`, `lab-security`, or for apt any other
#   repository rpm SUITE NAME VERSION [FIELD]...
#   repository real SUITE NAME FILE                publish a real package for apt
#
# Each package has the configuration file /etc/NAME.conf, which differs in each version.
# While it installs, it runs /etc/NAME.hook. These variables of the environment change that:
#   FILES    for apt, a directory with more files, which may include DEBIAN/postinst
#   KERNEL   for dnf, a release. The package then has only /boot/vmlinuz-RELEASE, and is installed beside others
#   POSTUN   for dnf, a command that runs when this version is replaced
set -eu
kind=$1
suite=$2
name=$3
version=$4
shift 4
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
hook="[ ! -e /etc/$name.hook ] || sh /etc/$name.hook"

# Add the package file with this path below /srv/deb to the suite.
publish_deb() {
    file=$1
    list=main/binary-all/Packages
    cd /srv/deb
    mkdir -p "dists/$suite/main/binary-all"
    {
        dpkg-deb -f "$file" &&
            printf 'Filename: %s\nSize: %s\nSHA256: %.64s\n\n' "$file" "$(wc -c <"$file")" "$(sha256sum "$file")"
    } >>"dists/$suite/$list"
    cd "dists/$suite"
    printf 'Origin: lab\nSuite: %s\nDate: %s\nArchitectures: all\nComponents: main\nSHA256:\n %.64s %s %s\n' \
        "$suite" "$(date -Ru)" "$(sha256sum $list)" "$(wc -c <$list)" $list >Release
    echo "deb [trusted=yes arch=all] copy:/srv/deb $suite main" >"/etc/apt/sources.list.d/$suite.list"
}

if [ "$kind" = real ]; then
    install -D -m 644 "$version" "/srv/deb/$suite/$name.deb"
    publish_deb "$suite/$name.deb"
    exit
fi

if [ "$kind" = deb ]; then
    mkdir -p "$work/DEBIAN" "$work/etc" "/srv/deb/$suite"
    chmod 755 "$work"
    printf '%s\n' "Package: $name" "Version: $version" 'Architecture: all' \
        'Maintainer: lab' 'Description: test' "$@" >"$work/DEBIAN/control"
    echo "version $version" >"$work/etc/$name.conf"
    echo "/etc/$name.conf" >"$work/DEBIAN/conffiles"
    printf '#!/bin/sh\n%s\n' "$hook" >"$work/DEBIAN/postinst"
    chmod 755 "$work/DEBIAN/postinst"
    [ -z "${FILES-}" ] || cp -a "$FILES/." "$work"
    dpkg-deb -Znone -b "$work" "/srv/deb/$suite/${name}_$version.deb" >/dev/null
    publish_deb "$suite/${name}_$version.deb"
    exit
fi

{
    printf '%s\n' "Name: $name" "Version: $version" 'Release: 1' 'Summary: test' 'License: MIT' \
        'BuildArch: noarch' 'AutoReq: no' "$@"
    if [ -n "${KERNEL-}" ]; then
        printf '%s\n' 'Provides: installonlypkg(kernel)' %description test %install 'mkdir -p %{buildroot}/boot' \
            "head -c 3M /dev/zero >%{buildroot}/boot/vmlinuz-$KERNEL" %files "/boot/vmlinuz-$KERNEL"
    else
        printf '%s\n' %description test %install 'mkdir -p %{buildroot}/etc' \
            "echo version $version | tee %{buildroot}/etc/$name.conf %{buildroot}/etc/$name.rules"
        printf '%s\n' '%pre -p <lua>' "assert(os.execute('$hook'))" \
            %files "%config(noreplace) /etc/$name.conf" "%config /etc/$name.rules"
    fi
    [ -z "${POSTUN-}" ] || printf '%s\n' '%postun -p <lua>' "os.execute('$POSTUN')"
} >"$work/spec"
mkdir -p /srv/rpm /etc/yum.repos.d
rpmbuild --quiet -bb --define "_topdir $work" --define '_rpmdir /srv/rpm' "$work/spec" >/dev/null 2>&1
touch /srv/advisories
[ "$suite" = lab ] || cat >>/srv/advisories <<XML
<update from="lab" status="stable" type="security" version="1">
<id>LAB-$name-$version</id><title>test</title><severity>Important</severity>
<pkglist><collection>
<package name="$name" version="$version" release="1" epoch="0" arch="noarch">
<filename>$name.rpm</filename></package>
</collection></pkglist></update>
XML
{
    echo '<updates>' &&
        cat /srv/advisories &&
        echo '</updates>'
} >"$work/updateinfo.xml"
createrepo_c --quiet /srv/rpm
modifyrepo_c "$work/updateinfo.xml" /srv/rpm/repodata
printf '[lab]\nname=lab\nbaseurl=file:///srv/rpm\ngpgcheck=0\n' >/etc/yum.repos.d/lab.repo
