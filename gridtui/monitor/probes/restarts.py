"""Services in a restart loop. Format: systemctl(1), `show`.

Asking systemd about every service would cost ten times the rest of a sample. So only those are asked that wait for a restart, or whose link
in /run/systemd/units shows a recent start.
"""

from __future__ import annotations

import re

from ...model import Obstacle, Reading, Unsupported, clean
from .frame import Tier
from .probe import Probe, RuleReadings, find_maxima, marker

WINDOW = 300.0
"""Seconds since the last restart for which a service counts as restarting."""


def parse(text: bytes) -> RuleReadings | Unsupported:
    """Parse paragraphs of properties, followed by `status N`."""
    if not text:
        return Unsupported("no systemd")
    if not text.endswith(b"status 0"):
        return Unsupported("systemctl failed", obstacle=Obstacle.SYSTEMCTL_FAILED)
    readings = {}
    for paragraph in text.split(b"\n\n", 1000)[:1000]:
        name = re.search(rb"^Id=(\S{1,256})$", paragraph, re.M)
        count = re.search(rb"^NRestarts=([1-9]\d{0,9})$", paragraph, re.M)
        if name and count and re.search(rb"^ActiveState=(?:active|activating|deactivating)$", paragraph, re.M):
            unit = clean(name[1])
            readings[unit] = Reading(float(count[1]), f"{unit} keeps restarting ({int(count[1])} restarts)")
    return {"units.restarts": readings}


# $U is the list of the probe `units`. A getty restarts at every logout. Up to the time $KR, no service had restarted.
_SETUP = (
    f"rs() {{ c=$((${{d%.*}} - {WINDOW:.0f})); if [ ${{KR:=0}} -gt $c ] && [ $KR -lt ${{d%.*}} ]; then c=$KR; fi; "
    "set +f; set -- /run/systemd/units/invocation:*.service; set -f; "
    """x=$(stat -c '@%Y %n' "$@"); set --; IFS=$nl; for i in $x $U; do """
    "case $i in @*) r=${i%% *}; [ ${r#@} -gt $c ] || continue; i=${i#*invocation:};; "
    "*' auto-restart'*) i=${i%%.service *}; i=${i##* }.service;; *) continue;; esac; "
    """case $i in user@*|user-runtime-dir@*|*getty*) ;; *) set -- "$@" "$i";; esac; done; IFS=' '; """
    """x=; if [ $# -gt 0 ]; then x=$($T systemctl show -p Id,NRestarts,ActiveState -- "$@"); fi; x="$x${nl}status $?"; """
    """case $x in *NRestarts=[1-9]*) ;; *'status 0') KR=$((${d%.*} - 2));; esac; printf '%s\\n' "$x"; }"""
)
_SHELL = f"{marker('restarts')}; if [ -d /run/systemd/system ]; then rs; fi"

PROBE = Probe("restarts", Tier.SLOW, parse, find_maxima, sections=("restarts",), setup=_SETUP, fragment=_SHELL)
