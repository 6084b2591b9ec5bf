#!/bin/sh
# ansibles.sh FOLDER: install each supported version of ansible-core into FOLDER/VERSION.
# tests/playbooks/test_warm.py needs them.
# Uses the newest Python here. Versions that need a newer one are left out, and their tests are skipped.
set -eu
folder=$1
minor=0
for found in python3 python3.11 python3.12 python3.13 python3.14 \
    "${PYENV_ROOT:-$HOME/.pyenv}"/versions/3.1*/bin/python; do
    version=$("$found" -c 'import ensurepip, sys; print(sys.version_info[1])' 2>/dev/null) || continue
    if [ "$version" -gt "$minor" ]; then
        python=$found
        minor=$version
    fi
done
"$python" -m venv --clear "$folder"
install() {
    "$folder/bin/python" -m pip install --quiet --disable-pip-version-check "$@"
}
install --constraint requirements.lock cryptography jinja2 packaging pyyaml
# VERSION:N needs Python 3.N.
for entry in 2.17.14:10 2.18.12:11 2.19.15:11 2.20.1:12 2.21.6:12 2.22.0:13; do
    [ "$minor" -lt "${entry#*:}" ] || install --no-deps --target "$folder/${entry%.*}" "ansible-core==${entry%:*}"
done
