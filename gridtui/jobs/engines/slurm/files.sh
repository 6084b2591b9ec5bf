# shellcheck shell=sh disable=SC2016 # the inner shell expands its own variables
# Functions for the files of jobs, on a login node or a compute node. files.py sends this text and a call of one.
#
# ROOT is the directory of a queue. It has a directory for each attempt (one run of a job), named by the attempt's key.
# That contains `node` (where the job runs), `log`, `report` (once it has ended) and the job's own files in work/.
# ROOT also has a folder with the uploaded inputs of each submission.

# scan_attempts ROOT
# Read keys from standard input. Print `KEY|NODE|LOG|REPORT` for each attempt that has a directory here.
# LOG is the first 4 kB of the log, in base64. REPORT is the first line of the report, or empty.
scan_attempts() {
    local root="$1" key node report log
    cd "$root" 2>/dev/null || return 0
    # Expanding a `*` lists the directory, which refreshes the NFS client's cache.
    : ./*
    while read -r key; do
        : "$key"/*
        read -r node <"$key/node" || continue
        read -r report <"$key/report" || report=''
        log=$(head -c 4096 "$key/log" | base64 -w 0)
        # `%.255s` prints at most 255 characters.
        printf '%s|%.255s|%s|%.1000s\n' "$key" "$node" "$log" "$report"
    done 2>/dev/null
}

# print_report DIRECTORY
# Print an attempt's report, which lists the files that the job has written. Prints nothing without the directory.
# This needs count_files from ../../runner/files.sh.
print_report() {
    local directory="$1"
    cd "$directory" 2>/dev/null || return 0
    # The script that runs the job (../wrapper.sh) writes no report if it is killed. Then list the files now.
    head -c 4096 report || LC_ALL=C count_files
}

# remove_attempts ROOT
# Read keys from standard input, and remove their directories, even if a job has taken away the permissions.
remove_attempts() {
    local root="$1"
    cd "$root" || return
    # The inner shell gets the keys as its arguments. The last word, `sh`, is its $0.
    xargs sh -c '
        if ! rm -rf "$@" 2>/dev/null; then
            chmod -R u+rwx "$@"
            rm -rf "$@"
        fi' sh
}

# prepare_root ROOT
# Create ROOT for this user alone, and set the umask for further files. Fails if ROOT belongs to another user.
prepare_root() {
    local root="$1"
    umask 077
    mkdir -p "$root" || return
    # shellcheck disable=SC3067 # dash and busybox have -O
    if [ ! -O "$root" ]; then
        echo "$root belongs to another user" >&2
        return 1
    fi
}

# mark_root ROOT
# Create ROOT with the file `shared`. A compute node that sees this file shares the login node's file system.
mark_root() {
    local root="$1"
    prepare_root "$root" || return
    : >"$root/shared"
}

# identify_file_system ROOT FOLDER HOST ARCHIVE
# Create FOLDER, and print a name for its file system: the HOST that was the first to run this there.
# Then print `missing` if FOLDER does not have the file ARCHIVE.
# Hosts that share FOLDER print the same name, so the inputs, ARCHIVE, need to be uploaded to only one of them.
identify_file_system() {
    local root="$1" folder="$2" host="$3" archive="$4"
    prepare_root "$root" || return
    mkdir -p "$folder" || return
    cd "$folder" || return
    # Store the name as the target of a link, which is atomic. This fails if another host has already left its name.
    ln -s -- "$host" first 2>/dev/null
    readlink first || return
    if [ ! -e "$archive" ]; then
        echo missing
    fi
}

# receive_file PATH SIZE
# Write standard input to PATH, atomically. Fails unless it has SIZE bytes, because then the connection has broken.
receive_file() {
    local path="$1" size="$2" part="$1.$$"
    umask 077
    if cat >"$part" && [ "$(wc -c <"$part")" -eq "$size" ] && mv "$part" "$path"; then
        return 0
    fi
    rm -f "$part"
    return 1
}
