# The probe `ids`: the status of intrusion detection. ids.py parses the output, and sets $IDS_LINES.
# It is part of the probe loop. loop.sh has the rules, and defines begin_section and $now (the node's time).
# shellcheck disable=SC2154

# The playbook `ids` sets up the job that writes this file.
IDS_STATUS=/var/lib/gridtui/ids/status

# Print the time and the first $IDS_LINES lines of the status file. Without the file, no process is started.
probe_ids() {
    begin_section ids
    if [ -f $IDS_STATUS ]; then
        echo "now $now"
        sed "${IDS_LINES}q" $IDS_STATUS
    fi
}
