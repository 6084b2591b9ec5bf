#!/bin/sh
# Package repositories on a node itself, for apt and dnf.
#
#   repository deb SUITE NAME VERSION [FIELD]...   SUITE is `lab` or `lab-security`
#   repository rpm SUITE NAME VERSION [FIELD]...
#
# Each package has the configuration file /etc/NAME.conf, which differs in each version.
# While it installs, it runs /etc/NAME.hook.
set -eu
kind=$1
suite=$2
name=$3
version=$4
shift 4
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
hook="[ ! -e /etc/$name.hook ] || sh /etc/$name.hook"

if [ "$kind" = deb ]; then
    mkdir -p "$work/DEBIAN" "$work/etc" "/srv/deb/$suite" "/srv/deb/dists/$suite/main/binary-all"
    chmod 755 "$work"
    printf '%s\n' "Package: $name" "Version: $version" 'Architecture: all' \
        'Maintainer: lab' 'Description: test' "$@" >"$work/DEBIAN/control"
    echo "version $version" >"$work/etc/$name.conf"
    echo "/etc/$name.conf" >"$work/DEBIAN/conffiles"
    printf '#!/bin/sh\n%s\n' "$hook" >"$work/DEBIAN/postinst"
    chmod 755 "$work/DEBIAN/postinst"
    cd /srv/deb
    dpkg-deb -Znone -b "$work" "$suite/${name}_$version.deb" >/dev/null
    list=main/binary-all/Packages
    file=$suite/${name}_$version.deb
    {
        dpkg-deb -f "$file" &&
            printf 'Filename: %s\nSize: %s\nSHA256: %.64s\n\n' "$file" "$(wc -c <"$file")" "$(sha256sum "$file")"
    } >>"dists/$suite/$list"
    cd "dists/$suite"
    printf 'Origin: lab\nSuite: %s\nDate: %s\nArchitectures: all\nComponents: main\nSHA256:\n %.64s %s %s\n' \
        "$suite" "$(date -Ru)" "$(sha256sum $list)" "$(wc -c <$list)" $list >Release
    echo "deb [trusted=yes arch=all] copy:/srv/deb $suite main" >"/etc/apt/sources.list.d/$suite.list"
    exit
fi

{
    printf '%s\n' "Name: $name" "Version: $version" 'Release: 1' 'Summary: test' 'License: MIT' \
        'BuildArch: noarch' 'AutoReq: no' "$@"
    printf '%s\n' %description test %install 'mkdir -p %{buildroot}/etc' \
        "echo version $version | tee %{buildroot}/etc/$name.conf %{buildroot}/etc/$name.rules"
    printf '%s\n' '%pre -p <lua>' "assert(os.execute('$hook'))" \
        %files "%config(noreplace) /etc/$name.conf" "%config /etc/$name.rules"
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
