# Print the heads of audit logs that this node has stored. witnesses.py runs this for `gridtui audit verify`.
# A "head" is the number and the hash of a log's latest entry. A rewritten log no longer has that hash.
#
# Usage: MAX_BYTES
# Root also reads what other logins have stored. The login's own file comes last, because only the end is printed.
max_bytes=$1
WITNESS_FILE=.local/state/gridtui/witness
own_file="$HOME/$WITNESS_FILE"

# Collect the files of the other logins in "$@".
set --
for file in "/root/$WITNESS_FILE" /home/*/"$WITNESS_FILE"; do
    if [ "$file" != "$own_file" ] && [ -f "$file" ]; then
        set -- "$@" "$file"
    fi
done
cat "$@" "$own_file" 2>/dev/null | tail -c "$max_bytes"
