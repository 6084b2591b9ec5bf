# Append standard input, which has the heads of audit logs, to this login's witness file. witnesses.py runs this.
# A "head" is the number and the hash of a log's latest entry. A rewritten log no longer has that hash.
umask 077
directory="$HOME/.local/state/gridtui"
if [ ! -f "$directory/witness" ]; then
    mkdir -p "$directory" || exit
fi
# The fake nodes in tests/operations recognise this script by the path and the command in one line.
file="$HOME/.local/state/gridtui/witness" && exec cat >>"$file"
