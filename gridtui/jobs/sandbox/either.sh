# shellcheck shell=sh disable=SC2034,SC2154 # variables are shared with the keeper and the other fragments
# Choose how a job at the level systemd starts, if it has no devices, mounts or network. This is a part of a launcher.
#
# `levels` is the file with the output of probe.sh. It has a line `holder` if the shared service (holder.sh) works.
# script.py replaces the two lines `: NAME` with held.sh and systemd.sh.
if box_find holder "$levels"; then
    : held
else
    : systemd
fi
