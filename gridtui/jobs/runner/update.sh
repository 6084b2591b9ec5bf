# Make a workspace equal to a job's project before the job, and take the results out of it afterwards.
#
# A workspace is a lasting copy of a project on a node (workspace.sh). Unchanged files are never read: a file counts as
# unchanged while its status is the same. A workspace's directory has:
#   root/      The project's files.
#   index      What the controller wants: `MODE TIME DIGEST ./NAME` for each file, directory and link. A `?` before the
#              digest marks an optional file, whose content may not have been sent (../workspaces/index.py).
#   listing    What is there now: `CTIME INODE SIZE MODE MTIME ./NAME`.
#   manifest   What was there last time: a line of the listing, with `DIGEST ` in front. `-` is an unknown digest.
#   plan       The steps from the listing to the index (see PLAN_UPDATE). Their new files are prepared in new/.
#   edited     `./NAME` for each file or link that was written outside a job, and that the plan removes or replaces.
#   absent     `? ./NAME` for each optional file that the job did not get.
#
# MODE is hexadecimal, and its first digit is the type: 4 for a directory, 8 for a file, a for a symbolic link.
# A DIGEST is the SHA-256 of a file's content or a link's target. Only files and links have a DIGEST, and only files
# have a TIME. The cache, $home/cache/objects, has contents under their digests, and so has the project's inbox.
# In all these lists, the byte \037 stands for a line break in a name.
#
# An attempt is one run of a job. Its directory, $spool/KEY, has the links `workspace` and `work` (the job's folder).
# The ctime of its file tmp/.gridtui is the moment at which the job started.
# The input script is shell text from the controller that places a job's inputs. It runs in the attempt's directory.
# The functions that it calls must keep their names and arguments, because nodes store such scripts.
#
# From other parts of the runner:
#   common.sh        home, boot, spool, nl (a newline), remove_trees (like `rm -rf`, also for read-only directories)
#                    explain_write_error, which prints a reason such as `: No space left on device`, or nothing
#   files.sh         PRINT_STATUS (a script that prints the status of files), restore_read_access, unnest_work
#   workspace.sh     unlink_data, which removes the links to data sets from the workspace
#                    await_earlier_updates and can_await_earlier_workspace, about the project's other workspaces
#                    keep_edited_files, which saves the files in the list `edited`
#                    list_changed_paths, list_changed_data and list_warnings, which print records for print_changes
#   disk.sh          has_space_for, require_space_to_copy, await_turn_to_copy, measure_space, which sets disk_reserved
#                    add_kilobytes, which turns the output of `du -k` into bytes
#   environments.sh  date_own_edits, renew_environments, review_environments
#   kernels.sh       update_kernels
#   start.sh         key, and level, the attempt's sandbox
#   changes.sh       print_start_time, which prints when the job has started
#   rescue.sh        move_workspace and has_moved_workspace, for results that cannot be copied
#   checkpoints.sh   log_warning, which adds a line to the job's log
#   installer.py     APPLY_PLAN, the text of apply_plan.py

# A line of the listing, for PRINT_STATUS. No name ends with a slash, so the `//` tells join_lines where the name ends.
# find cannot print a hexadecimal mode. It prints the type and the octal permissions, such as f:644.
STAT_FORMAT='%.Z %i %s %f %.Y %n//'
FIND_FORMAT='%C@ %i %s %y:%m %T@ %p//'

# Also in apply_plan.py.
SPACE_HINT='if the disk is full, free space, add --fresh, or send less: see .gridtuiignore and --input'

# The result of decode_name.
decoded=''

# Functions for the awk programs in this file and in changes.sh. They work on the current line, $0. So those programs
# assign a stored line to $0 to look at its fields. In awk, the parameters after a wide gap are local variables.
#
# An environment is a Python venv or a conda environment, and belongs to the node. It is known by its marker,
# pyvenv.cfg or conda-meta, as in ../staging/ignore.py.
AWK_FUNCTIONS='
    # Return the ./NAME at the end of the current line.
    function get_name() {
        return substr($0, index($0, " ./") + 1)
    }

    # Return the directory of a name, or "" for ".".
    function get_parent(name) {
        return sub("/[^/]*$", "", name) ? name : ""
    }

    # Drop the tenth decimal that find prints.
    function trim_time(time,    point) {
        point = index(time, ".")
        return point ? substr(time, 1, point + 9) : time
    }

    function get_type(mode) {
        return substr(mode, 1, 1)
    }

    # If the current line is a marker, record it in `environments`, under its directory.
    function note_environment(    marker) {
        if (/\/(pyvenv[.]cfg|conda-meta)$/) {
            marker = get_name()
            environments[get_parent(marker)] = marker
            has_environments = 1
        }
    }

    # Return the directory of the environment that contains this name, or "".
    function find_environment(name) {
        if (!has_environments) return ""
        for (name = get_parent(name); name != ""; name = get_parent(name)) {
            if (name in environments) return name
        }
        return ""
    }
'

# --- lists of files

# Filter output in STAT_FORMAT or FIND_FORMAT into lines of the listing. Fails with a message if it has another form,
# because a file that is missing in the listing would stay in the workspace, or would not come back as a result.
#
# A name with line breaks spans several lines, of which only the last ends with `//`. So collect lines up to that one,
# join them with \037, and remove the `//`.
join_lines() {
    awk "$AWK_FUNCTIONS"'
        # Turn a mode of find, such as f:644, into that of stat, 81a4. The digits of the types are from inode(7).
        function convert_mode(mode,    type, octal, bits, i) {
            if (mode !~ /:/) return mode
            type = index("pc.d.b.f.l.s", substr(mode, 1, 1))
            octal = substr(mode, 3)
            for (i = 1; i <= length(octal); i++) bits = bits * 8 + substr(octal, i, 1)
            return sprintf("%x%03x", type, bits)
        }

        {
            line = line $0
            is_complete = sub("//$", "", line)
            if (!is_complete) {
                line = line "\037"
                next
            }
            if (line !~ /^[0-9.]+ [0-9]+ [0-9]+ ([0-9a-f]+|[pcdbfls]:[0-7]+) -?[0-9.]+ [.]\//) exit

            $0 = line
            line = ""
            if (!($4 in modes)) modes[$4] = convert_mode($4)
            print trim_time($1), $2, $3, modes[$4], trim_time($5), get_name()
        }

        END {
            if (line == "") exit
            print "cannot list the workspace: unexpected output of find or stat: " substr(line, 1, 80) | "cat >&2"
            exit 1
        }'
}

# Filter a list for `xargs -0`: end each line with NUL, and restore the line breaks in names.
split_names() {
    tr '\n\037' '\0\n'
}

# decode_name NAME
# Set `decoded` to the real name for a name from a list: each \037 becomes a line break again.
# Only a name with a control character costs a process.
decode_name() {
    local name="$1"
    case $name in
        *[[:cntrl:]]*)
            # The added dot keeps `$(...)` from removing a final line break.
            decoded=$(printf %s. "$name" | tr '\037' '\n')
            decoded=${decoded%.}
            ;;
        *) decoded=$name ;;
    esac
}

# Write the file `listing`. Call it in the workspace's directory.
list_workspace() {
    if ! list_files >listing.new; then
        # A job may have taken away permissions. Touch no other files, because a new ctime marks a file as changed.
        restore_read_access root
        list_files >listing.new || return
    fi 2>/dev/null
    join_lines <listing.new >listing || return
    rm listing.new
}

# Print the status of everything in root/, for join_lines. The caches of Python and uv are left out.
# Of the many packages in an environment, this lists only the RECORD files, in which each package names its files.
list_files() (
    # This script gets a directory such as ENV/lib/python3.12/site-packages as $0, and the command that prints a status.
    # It fails if ENV is no environment. Otherwise it lists the directory and its RECORD files, and always succeeds.
    local list_packages='
        [ -e "$0/../../../pyvenv.cfg" ] || [ -e "$0/../../../conda-meta" ] || exit
        "$@" "$0" "$0"/*.dist-info/RECORD
        exit 0'
    # The arguments become the action of find that prints a status. Its own -printf takes half the time.
    if find /dev/null -printf '' 2>/dev/null; then
        set -- -printf "$FIND_FORMAT\n"
    else
        set -- -exec sh -c "$PRINT_STATUS" "$STAT_FORMAT" "$FIND_FORMAT" {} +
    fi
    # For each entry, find stops at the first of these three lines that succeeds. -prune skips a directory's content.
    cd root && find . \( -name __pycache__ -o -name .gridtui-uv \) -prune \
        -o -name site-packages -type d \
        -exec sh -c "$list_packages" {} sh -c "$PRINT_STATUS" "$STAT_FORMAT" "$FIND_FORMAT" \; -prune \
        -o ! -path . "$@"
)

# --- before the job

# update_workspace INBOX DIGEST...
# Make root/ equal to the index. The controller has sent the index in parts, which are in the cache under these digests.
# Call it in the workspace's directory. Exits on failure.
# An interruption leaves files that differ from the manifest, which is harmless.
update_workspace() {
    local inbox="$1" objects="$home/cache/objects" status
    shift
    [ ! -e new ] || remove_trees new
    mkdir -p root new || fail_update
    # A new workspace gets an empty manifest.
    : >>manifest || fail_update
    list_workspace || fail_update

    if ! assemble_index "$objects" "$@"; then
        # A part may be damaged. Remove them all from the cache, so that the controller sends them again.
        (cd "$objects" && rm -f "$@")
        fail_for_missing_input
    fi
    plan_update >plan || fail_update
    keep_edited_files || fail_update

    run_plan "$objects" "$inbox"
    status=$?
    if [ $status != 0 ]; then
        remove_damaged_objects "$objects" <plan
        remove_damaged_objects "$inbox/objects" <plan
        [ $status != 66 ] || forget_needed_contents
        exit "$status"
    fi
    complete_manifest || fail_update
    wait_for_new_ctime
}

# If the manifest has ctimes in whole seconds, and one of them is now, let that second pass.
# Otherwise the job could change that file without changing its status, and the result would not come back.
wait_for_new_ctime() {
    local digest ctime rest
    read -r digest ctime rest <manifest || return 0
    case $ctime in
        *.*) return 0 ;;
    esac
    if grep -q "^[^ ]* $(date +%s) " manifest; then
        sleep 1
    fi
}

# Exit because the workspace cannot be written. 73 is EX_CANTCREAT of sysexits.h.
fail_update() {
    echo "cannot update the workspace$(explain_write_error); $SPACE_HINT" >&2
    exit 73
}

# Exit because a content is missing or damaged. 66 is EX_NOINPUT of sysexits.h.
fail_for_missing_input() {
    echo "a file of the project was deleted or changed on the node, perhaps to free space" >&2
    exit 66
}

# assemble_index CACHE DIGEST...
# Join the parts with these digests into the file `index`. Fails if one is missing or damaged.
assemble_index() {
    local objects="$1" digest
    shift
    # The loop prints the lines `DIGEST  FILE` that `sha256sum -c` checks. In the cache, a file's name is its digest.
    # Only cat writes to descriptor 4, which is the index. All other output is discarded.
    for digest in "$@"; do
        echo "$digest  $digest"
    done | (cd "$objects" && sha256sum -c - && cat "$@" >&4) 4>index >/dev/null 2>&1
}

# This awk program reads the manifest, the listing and the index, and prints the plan.
# It also writes the manifest's lines that stay to `manifest.new`, and `DIGEST ./NAME` for the others to `touched`.
# The file `edited` gets the files that the plan would destroy, although no job has left them like that.
# The file `unlinked` gets the links that are not created, because a directory with an environment has their name.
#
# A step of the plan is `ACTION MODE TIME ITEM ./NAME`, with 0 or - for what it does not need. ITEM is NUMBER:DIGEST,
# the name of a file in new/. The steps come in five phases:
#   1  fetch, try      Get a content as new/ITEM: from the cache, the inbox, or NAME. `try` is for an optional file.
#                      This comes first, so that a file that was only renamed need not be sent.
#   2  directory       Set the mode of an existing directory.
#   3  remove          Remove NAME.
#   4  directory       Create a directory.
#   5  place, adjust   Move new/ITEM to NAME, or only set the mode and time of NAME.
PLAN_UPDATE='
    BEGIN {
        FETCH_PHASE = 1
        CHMOD_PHASE = 2
        REMOVE_PHASE = 3
        MKDIR_PHASE = 4
        PLACE_PHASE = 5
    }

    function add_step(phase, text) {
        steps[phase, ++step_counts[phase]] = text
    }

    function add_removal(name) {
        add_step(REMOVE_PHASE, "remove 0 0 - " name)
    }

    # Appending "" makes awk compare texts, even if both look like numbers.
    function is_same_text(left, right) {
        return left == right ""
    }

    # Whether a file has the wanted time. A file system or busybox may have kept only the whole seconds.
    function has_time(actual, wanted,    seconds) {
        seconds = substr(wanted, 1, index(wanted, ".") - 1)
        return is_same_text(actual, wanted) || is_same_text(actual, seconds) || actual == seconds ".000000000"
    }

    function get_source(digest, default_name) {
        return (digest in sources) ? sources[digest] : default_name
    }

    # Add a file or link of `listed` to the list `edited`, if the last update or job has not left it like that.
    # A new ctime alone does not count, because a sandbox or a hard link can cause that. `git status` writes the index.
    function note_if_edited(name,    now, is_unknown_file) {
        # now[1] is the digest, now[4] the size, now[5] the mode, and now[6] the time.
        split(listed[name], now, " ")
        is_unknown_file = now[1] == "-" && now[5] ~ /^[8a]/
        if (!is_unknown_file || name ~ "/[.]git/index$") return
        if (earlier_versions[name] != now[4] " " now[6]) print name >>"edited"
    }

    # Whether what has a name now, `old`, looks like what the index wants: a file with that time, or a new link.
    function is_from_interrupted_update(name, mode, time, old) {
        if (mode ~ /^8/) return has_time(old[6], time)
        return mode ~ /^a/ && old[5] ~ /^a/ && !(name in earlier_versions)
    }

    # Add the steps for the line of the index that is in $0. `id` is the NUMBER that makes its ITEM unique.
    # `listed` maps a name to what is there now. The name is removed from it, so that plan_removals leaves it alone.
    # The old file of an optional name is removed, so that it does not stay if the new content is missing.
    function plan_entry(id,    name, mode, time, digest, is_optional, old, old_digest, old_mode, was_directory, item) {
        name = get_name()
        mode = $1
        time = $2
        digest = $3
        is_optional = sub(/^[?]/, "", digest)
        # What has this name now, if anything: old[1] is its digest, old[5] its mode, and old[6] its time.
        split(listed[name], old, " ")
        old_digest = old[1]
        old_mode = old[5]
        was_directory = old_mode ~ /^4/

        # A job on another node may have made this link, which must not destroy the environment of this node.
        if (mode ~ /^a/ && name in is_sheltered) {
            if (!(name in environments)) print name >>"unlinked"
            return
        }
        if (!is_from_interrupted_update(name, mode, time, old)) note_if_edited(name)

        if (mode ~ /^4/) {
            if (!was_directory) add_removal(name)
            add_step(was_directory ? CHMOD_PHASE : MKDIR_PHASE, "directory " mode " 0 - " name)
        } else if (!is_same_text(old_digest, digest) || get_type(old_mode) != get_type(mode)) {
            item = id ":" digest
            add_step(FETCH_PHASE, (is_optional ? "try " : "fetch ") mode " " time " " item " " get_source(digest, name))
            if (was_directory || is_optional) add_removal(name)
            add_step(PLACE_PHASE, "place 0 0 " item " " name)
        } else if (!is_same_text(old_mode, mode) || !has_time(old[6], time)) {
            add_step(PLACE_PHASE, "adjust " mode " " time " - " name)
        }
        delete listed[name]
        print digest, name >>"touched"
    }

    # An unchanged file may have a content that another name needs. Record its name in `sources`, by digest.
    # `unchanged` has lines of the index, `MODE TIME DIGEST ./NAME`, in which a digest has 64 characters.
    function find_unchanged_sources(    i, digest_end, digest) {
        for (i = 1; i <= unchanged_count; i++) {
            digest_end = index(unchanged[i], " ./")
            digest = substr(unchanged[i], digest_end - 64, 64)
            if (digest in is_needed) {
                $0 = unchanged[i]
                sources[$3] = get_name()
            }
        }
    }

    # Mark in was_sent the files that had a known digest last time, and are changed or gone. They belong to the project,
    # even in an environment. By now, `recorded` has known digests only for such files, under their old status lines.
    # `earlier_versions` gets the size and time that they had, and also those of the files with unknown digests.
    function note_changed_files(    line) {
        for (line in recorded) {
            $0 = line
            earlier_versions[get_name()] = $3 " " $5
            if (recorded[line] != "-") was_sent[get_name()] = 1
        }
    }

    # By now, `present` has only the files that match no line of the index. Store their lines in `listed`, by name.
    # A file with a known digest belongs to the project, and its content can be copied to another name.
    function collect_mismatches(    key, name, digest) {
        for (key in present) {
            $0 = present[key]
            name = get_name()
            digest = $1
            listed[name] = $0
            if (digest != "-") {
                sources[digest] = name
                was_sent[name] = 1
            }
        }
    }

    # Record the environments and their parents in `is_sheltered`.
    function shelter_environments(    name, parent) {
        for (name in environments) {
            for (parent = name; parent != ""; parent = get_parent(parent)) is_sheltered[parent] = 1
        }
    }

    # Remove what remains in `listed`, because the index does not have it. Sheltered directories stay.
    # What is in an environment stays too, unless the controller has sent it.
    function plan_removals(    name, parent, is_in_environment, goes_with_parent) {
        for (name in listed) {
            parent = get_parent(name)
            is_in_environment = find_environment(name) != ""
            goes_with_parent = (parent in listed) && !(parent in is_sheltered) && !is_in_environment
            if (name in is_sheltered || (is_in_environment && !(name in was_sent))) {
                print listed[name] >>"manifest.new"
            } else {
                note_if_edited(name)
                if (!goes_with_parent) add_removal(name)
            }
        }
    }

    # Most files are unchanged. Two lookups show that: of their status in `recorded`, and of their line in `present`.

    # `recorded` maps an earlier line of the listing to the digest.
    FILENAME == "manifest" {
        gap = index($0, " ")
        recorded[substr($0, gap + 1)] = substr($0, 1, gap - 1)
        next
    }

    # `present` maps the line that the index would have for this file to its line for the new manifest.
    FILENAME == "listing" {
        note_environment()
        digest = "-"
        # $4 is the mode and $5 the time. Only a file or link whose status is unchanged has a known digest.
        if ($4 !~ /^4/ && $0 in recorded) digest = recorded[$0]
        if (digest != "-") delete recorded[$0]
        time = ($4 ~ /^8/) ? $5 : 0
        present[$4 " " time " " digest " " get_name()] = digest " " $0
        next
    }

    # The remaining lines are those of the index. If one is in `present`, its file is as wanted and needs no step.
    $0 in present {
        print present[$0] >>"manifest.new"
        unchanged[++unchanged_count] = $0
        delete present[$0]
        next
    }

    # This line of the index needs steps, and so its content is needed. The last 64 characters of $3 are the digest
    # without a `?`.
    {
        entries[++entry_count] = $0
        if ($3 != "-") is_needed[substr($3, length($3) - 63)] = 1
    }

    END {
        find_unchanged_sources()
        note_changed_files()
        collect_mismatches()
        shelter_environments()
        for (i = 1; i <= entry_count; i++) {
            $0 = entries[i]
            plan_entry(i)
        }
        plan_removals()
        for (phase = FETCH_PHASE; phase <= PLACE_PHASE; phase++) {
            for (i = 1; i <= step_counts[phase]; i++) print steps[phase, i]
        }
    }
'

# Print the plan, and write the files `manifest.new`, `touched` and `edited`. See PLAN_UPDATE.
plan_update() {
    : >manifest.new || return
    : >touched || return
    : >edited || return
    awk "$AWK_FUNCTIONS$PLAN_UPDATE" manifest listing index
}

# run_plan CACHE INBOX
# Carry out the steps in the file `plan`: with Python if the node has it, because that is much faster.
run_plan() {
    local objects="$1" inbox="$2" verified="$2/verified.$boot" needed_bytes spare_bytes error status
    [ -s plan ] || return 0
    needed_bytes=$(measure_plan "$objects")
    await_earlier_updates "$PWD" "$needed_bytes"
    spare_bytes=$(print_spare_bytes "$needed_bytes")
    await_turn_to_copy "$needed_bytes"
    measure_space . $((needed_bytes + spare_bytes))

    set -- "$objects" "$inbox/objects" "$verified" "$spare_bytes" "$disk_reserved"
    # With -I and -S, Python ignores the user's settings and packages.
    error=$(python3 -I -S -c "$APPLY_PLAN" "$@" 2>&1 <plan)
    status=$?
    case $status in
        0) ;;
        # The program's own errors, and signals.
        66 | 73 | 129 | 1[3-9]?)
            printf '%s\n' "$error" >&2
            return $status
            ;;
        # Python is missing, broken or too old.
        *)
            (
                require_space_to_copy $((needed_bytes + spare_bytes))
                apply_plan "$objects" "$inbox/objects"
            ) <plan
            ;;
    esac
}

# print_spare_bytes NEEDED_BYTES
# Print how much space a copy into this workspace must leave. Call it in the workspace's directory.
# A project's further workspace leaves as much as it takes, up to 1 GiB, because jobs are running and need to write.
print_spare_bytes() {
    local needed_bytes="$1" limit=1073741824
    if ! can_await_earlier_workspace "$PWD"; then
        limit=0
    fi
    echo $((needed_bytes < limit ? needed_bytes : limit))
}

# measure_plan CACHE
# Print the bytes that the plan copies from the cache.
measure_plan() {
    local objects="$1"
    # The fourth word of a step is NUMBER:DIGEST.
    awk '$1 == "fetch" || $1 == "try" { print substr($4, index($4, ":") + 1) }' plan |
        (cd "$objects" && xargs -r du -kl) 2>/dev/null | add_kilobytes
}

# apply_plan CACHE INBOX
# Carry out the plan on standard input, like apply_plan.py, but at the cost of several processes per file.
# Each line is `ACTION MODE TIME ITEM ./NAME`, and PLAN_UPDATE describes the actions. Exits on failure.
apply_plan() {
    local objects="$1" inbox="$2" step action mode time item path
    while IFS= read -r step; do
        # Take four words from the front. The rest is the name, whose spaces `read` would not keep.
        action=${step%% *}
        step=${step#* }
        mode=${step%% *}
        step=${step#* }
        time=${step%% *}
        step=${step#* }
        item=${step%% *}
        decode_name "${step#* }"
        path=root/$decoded

        case $action in
            fetch | try)
                if fetch_item "$item" "$objects" "$inbox" "$path"; then
                    finish_item "new/$item" "$mode" "$time" || fail_update
                elif [ "$action" = fetch ]; then
                    fail_for_missing_input
                fi
                ;;
            remove) remove_trees "$path" || fail_update ;;
            directory)
                mkdir -p "$path" || fail_update
                adjust_file "$path" "$mode" || fail_update
                ;;
            place) place_item "new/$item" "$path" || fail_update ;;
            adjust) adjust_file "$path" "$mode" "$time" || fail_update ;;
        esac
    done
}

# fetch_item ITEM CACHE INBOX PATH
# Copy a content to new/ITEM, from the cache, the inbox, or else from PATH. ITEM is NUMBER:DIGEST.
# Fails if none has a file with that digest. A damaged object is removed.
fetch_item() {
    local target="new/$1" digest="${1#*:}" objects="$2" inbox="$3" path="$4" source
    for source in "$objects/$digest" "$inbox/$digest" "$path"; do
        if [ ! -f "$source" ] || [ -L "$source" ]; then
            continue
        fi
        # Not every `cp` has --reflink.
        if ! cp --reflink=auto "$source" "$target" 2>/dev/null; then
            cp "$source" "$target" || fail_update
        fi
        # For its standard input, sha256sum prints `DIGEST  -`.
        if [ "$(sha256sum <"$target")" = "$digest  -" ]; then
            return 0
        fi
        rm -f "$target"
        [ "$source" = "$path" ] || rm -f "$source"
    done
    return 1
}

# finish_item PATH MODE TIME
# Give a fetched file its mode and time. A symbolic link (its MODE begins with `a`) has been fetched as a file that
# contains the link's target. Replace such a file with the link.
finish_item() {
    local path="$1" mode="$2" time="$3" target
    case $mode in
        a*)
            # The added dot keeps `$(...)` from removing a final line break.
            target=$(cat "$path" && echo .) || return
            ln -sf -- "${target%.}" "$path"
            ;;
        *) adjust_file "$path" "$mode" "$time" ;;
    esac
}

# place_item SOURCE TARGET
# Move a fetched file or link to its place. SOURCE is missing if it is an optional file that could not be fetched.
place_item() {
    local source="$1" target="$2"
    [ -e "$source" ] || [ -L "$source" ] || return 0
    # `mv` would follow a link to a directory.
    if [ -L "$target" ]; then
        rm "$target" || return
    fi
    mv -f "$source" "$target"
}

# adjust_file PATH MODE [TIME]
# Set a file's permissions from a hexadecimal mode, and its modification time if one is given.
adjust_file() {
    local path="$1" mode="0x$2" time="${3-}"
    # The three octal digits are for the user, the group and others.
    chmod "$((mode >> 6 & 7))$((mode >> 3 & 7))$((mode & 7))" "$path" || return
    [ "$time" ] || return 0
    # busybox takes only whole seconds.
    touch -d "@$time" "$path" 2>/dev/null || touch -d "@${time%.*}" "$path"
}

# remove_damaged_objects CACHE
# Check all objects that the plan on standard input needs, and remove the damaged ones from the cache.
# A plan stops at its first damaged content. Without this, each further one would cost the job another attempt.
remove_damaged_objects() (
    # Print the DIGEST of each step that fetches NUMBER:DIGEST.
    local print_digests='$1 == "fetch" || $1 == "try" { print substr($4, index($4, ":") + 1) }'
    # Read lines `SUM  NAME`, and print the name if the two differ. The "" keeps awk from comparing them as numbers.
    local print_damaged='$1 "" != $2 "" { print $2 }'
    cd "$1" || exit
    awk "$print_digests" | sort -u | xargs -r sha256sum | awk "$print_damaged" | xargs -r rm -f
) 2>/dev/null

# After a content was missing, remove from the manifest the digests that the plan needs. The controller has not sent
# those that the manifest names, although their files may have been changed or deleted. Now it will send them.
# Their lines get the digest 0, which no content has. Unlike `-`, it still says that the file belongs to the project.
forget_needed_contents() {
    awk '
        FILENAME == "plan" {
            if ($1 == "fetch") is_needed[substr($4, index($4, ":") + 1)] = 1
            next
        }
        $1 in is_needed { sub(/^[^ ]*/, "0") }
        { print }' plan manifest >manifest.new || return
    mv manifest.new manifest
}

# After the plan, add the files in `touched` to the new manifest, with their new status, and let it replace the old one.
# Those of them that do not exist are optional files that could not be fetched. They go to the file `absent`.
complete_manifest() {
    # This program reads `touched`, whose lines are `DIGEST ./NAME`, and then status lines. It puts the digest before
    # each status. At the end, it prints the names that have got no status.
    local add_digests='
        FILENAME == "touched" {
            digests[get_name()] = $1
            next
        }
        {
            print digests[get_name()], $0 >>"manifest.new"
            delete digests[get_name()]
        }
        END {
            for (name in digests) print "?", name
        }'
    # List each name in `touched` that exists.
    cut -d ' ' -f 2- touched | split_names |
        (cd root && xargs -0 -r sh -c "$PRINT_STATUS" "$STAT_FORMAT" "$FIND_FORMAT" 2>/dev/null) |
        join_lines >listing || return
    awk "$AWK_FUNCTIONS$add_digests" touched listing >absent || return
    mv manifest.new manifest
}

# --- for the input script

# unconfigure_cmake FOLDER...
# Remove CMake's configuration from those build folders that were configured in another workspace, and warn of it.
# CMake stores absolute paths. Here, it would build the sources of the other workspace, and report success.
# Each FOLDER is a path below root/ that begins with a slash. The cleaned ones are noted for keep_cmake_files.
unconfigure_cmake() {
    local folder cache warning
    for folder in "$@"; do
        cache=workspace/root$folder/CMakeCache.txt
        # CMAKE_HOME_DIRECTORY is the path of the sources. Skip the folder if that is in no workspace, or in this one.
        grep -qs '^CMAKE_HOME_DIRECTORY:.*/gridtui/workspaces/' "$cache" || continue
        if grep -qF "CMAKE_HOME_DIRECTORY:INTERNAL=$(cd -P workspace && pwd)/" "$cache"; then
            continue
        fi

        # Clean each directory that contains CMakeFiles/. A Makefile or build.ninja goes only if CMake has generated it.
        find "workspace/root$folder" -depth -name CMakeFiles -type d -exec sh -c '
            cd "${1%/*}" || exit
            rm -rf CMakeFiles CMakeCache.txt CTestTestfile.cmake || exit
            grep -ls "CMAKE generated file" Makefile build.ninja | xargs rm -f
        ' sh {} \; 2>/dev/null
        printf '%s\n' "$folder" >>workspace.unconfigured

        warning="${folder##*/}/ was configured in another workspace, so here it lacks CMakeCache.txt, CMakeFiles/"
        warning="$warning and each generated Makefile, build.ninja and CTestTestfile.cmake; to build, run cmake again"
        log_warning "$warning"
    done
}

# warn_of_absent PROJECT [excluded]
# Warn if the workspace lacks optional files: in the job's log, and in the file workspace.absent, which a terminal shows
# when it enters the job. PROJECT is the project's path below root/. `excluded` says that .gridtuiignore is the reason.
warn_of_absent() {
    local project="$1" summary reason='over 1 GB of ignored ones are not sent'
    local fix='run on the node that has made them, or add --data DIR'
    if [ "${2-}" = excluded ]; then
        reason='.gridtuiignore keeps them from being sent'
        fix='to resume from them, add --checkpoint PATTERN or --input PATH'
    fi
    [ -s workspace/absent ] || return 0
    # The prefix goes through the environment, because `awk -v` would interpret backslashes.
    summary=$(PROJECT_PREFIX=.$project/ awk '
        # Reduce "? ./PROJECT/build/a.o" to "build/", and collect the first three different results.
        {
            name = substr($0, length("? ") + length(ENVIRON["PROJECT_PREFIX"]) + 1)
            sub("/.*", "/", name)
            if (name in seen) next
            seen[name] = 1
            count++
            if (count == 1) names = name
            else if (count <= 3) names = names ", " name
        }
        END {
            products = (NR == 1) ? "1 product of an earlier run" : NR " products of earlier runs"
            printf "this workspace lacks %s, in %s", products, names
        }' workspace/absent)
    log_warning "$summary: $reason; fix: $fix"
    printf '%s\n' "gridtui: $summary: $reason; fix: $fix" >workspace.absent
    return 0
}

# Write a new manifest from the workspace as it is, so that what is there now will not count as a result.
# An unchanged file keeps its digest.
# Call it in the attempt's directory.
accept_workspace() (
    cd -P workspace || exit
    list_workspace || exit
    # `digests` maps each line of the old manifest, without its first word, to that word. So a line of the listing is
    # found there only if the file's status is unchanged.
    awk '
        FILENAME == "manifest" {
            digests[substr($0, length($1) + 2)] = $1
            next
        }
        {
            digest = ($0 in digests) ? digests[$0] : "-"
            print digest, $0
        }' manifest listing >manifest.new && mv manifest.new manifest
)

# --- after the job

# leave_workspace MAY_HAVE_BEGUN
# Take the job's results out of its workspace, and free the workspace. Call it in the attempt's directory.
# The results go to root/ in the attempt's directory. `work` then links to the job's folder in that root/, which is the
# layout that unnest_work (files.sh) expects. Removing the link `workspace` is what frees the workspace.
# The argument is empty if the job's command has certainly not begun, so that there are no results.
# Fails if the results are lost, because the workspace was removed meanwhile.
leave_workspace() {
    local may_have_begun="$1" folder is_in_workspace=''
    if [ "$may_have_begun" ] && was_workspace_removed; then
        rm -f work workspace
        mkdir work
        return 1
    fi

    unlink_data
    # Get the job's folder relative to the workspace. It begins with root/ if the input script has got that far.
    folder=$(readlink work)
    folder=${folder#"$(cd -P workspace && pwd)"/}
    case $folder in
        root/*) is_in_workspace=1 ;;
    esac

    if [ -z "$may_have_begun" ] || [ -z "$is_in_workspace" ]; then
        # The job has not run in the workspace, so it has no results. Leave an empty work/.
        if [ -L work ]; then
            rm work && mkdir work
        fi
    else
        if [ "$level" = plain ]; then
            # The job may just have removed a kernel.
            update_kernels .
        fi
        if ! has_moved_workspace; then
            (copy_results) || move_workspace "$folder"
        fi
        date_own_edits
        # A full disk may have no space even for a link.
        ln -sfn "$folder" work || unnest_work "$folder"
    fi
    rm -f workspace
    return 0
} 2>/dev/null

# Succeed if someone has removed the attempt's workspace, or all of its files. Call it in the attempt's directory.
was_workspace_removed() {
    # Without our lock, a workspace of this name is another job's new one.
    [ -e "workspace/lock.$key" ] || return 0
    if [ -d work ] || has_moved_workspace; then
        return 1
    fi
    # The job's folder is gone. If other files remain, the job has merely deleted that folder.
    [ -z "$(find workspace/root -type f | head -n 1)" ]
}

# Copy the files that the job has changed into the attempt's root/, describe all changes in its file workspace.changes,
# and update the manifest. Call it in the attempt's directory, and in a subshell, because it changes the directory.
copy_results() {
    local attempt="$PWD" start problem
    # This is when the job started. It is empty if the job has not got that far.
    start=$(print_start_time)
    remove_trees root
    # Note the changes outside the workspace. print_changes adds them to workspace.changes.
    if [ "$start" ]; then
        {
            list_changed_paths
            list_changed_data
        } >workspace.notes
    fi
    mkdir root || return

    cd -P workspace || return
    if ! problem=$(list_workspace 2>&1); then
        case $problem in
            'cannot list'*) (cd "$attempt" && log_warning "$problem; so all its files count as results") ;;
        esac
        return 1
    fi
    # Besides `changes`, this writes the lists `copied` (the result files) and `created` (the new directories).
    compare_workspace "$start" >changes || return
    keep_cmake_files "$attempt" || return
    renew_environments "$attempt"

    cd "$attempt" || return
    if [ "$start" ]; then
        review_environments
        list_warnings >>workspace.notes
    fi

    cd -P workspace/root || return
    if [ -s ../copied ] && ! copy_changed_files "$attempt/root"; then
        # cp makes the copy of a read-only directory read-only too, after the first file, and so fails at the second.
        find . "$attempt/root" -type d ! -perm -200 -exec chmod u+w {} +
        copy_changed_files "$attempt/root" || return
    fi
    if [ -s ../created ]; then
        # Create the new directories too, because an empty one has not come with any copied file.
        # The copied directories may be read-only, so make them writable first.
        split_names <../created | (cd "$attempt/root" && chmod -R u+rwX . && xargs -0 mkdir -p) || return
    fi
    # If workspace.changes exists, the job's report tells the controller that there are changes (report.sh).
    if [ -s ../absent ] || [ -s ../changes ] || [ -s ../created ] || [ -s "$attempt/workspace.notes" ]; then
        print_changes "$attempt" "$start" >"$attempt/workspace.changes" || return
    fi

    cd .. && add_results_to_manifest
    rm -f listing changes copied hashed created links renewed touched sums
    return 0
}

# This awk program compares the manifest with the listing after a job. `start` is the time at which the job started.
# It prints `- ./NAME` for what was deleted, and `+ MODE TIME ./NAME` for each new or changed file or link.
# It also writes these lists:
#   manifest.new   the lines of the manifest that stay
#   touched        the listing's lines of everything that is new or changed
#   copied         the names of the files and links to copy as results
#   hashed         those of them whose digest the next manifest needs
#   links          those of them that are symbolic links
#   created        the names of new directories
#   renewed        the environments with a new marker
# It adds to the list `environments` of environments.sh.
COMPARE_WORKSPACE='
    function copy(name) {
        if (!(name in is_copied)) print name >>"copied"
        is_copied[name] = 1
    }

    # Decide whether the line of the listing in $0 has really changed. If so, add it to `changed`.
    # Its name is removed from `recorded` if it had the same type before, so that only deletions remain there.
    function compare_entry(    name, ctime, mode, old_line, old, old_digest, old_mode, is_same_type, is_untouched) {
        name = get_name()
        ctime = $1
        mode = $4
        old_line = (name in recorded) ? recorded[name] : ""
        split(old_line, old, " ")
        old_digest = old[1]
        old_mode = old[5]
        is_same_type = get_type(old_mode) == get_type(mode)
        if (is_same_type) delete recorded[name]

        # Compare both lines without the digest and the ctime. If only the ctime differs, and is before the start, then
        # a sandbox has changed it (files.sh), and not the job. A directory that was one before has not changed either.
        is_untouched = drop_first_word(drop_first_word(old_line)) == drop_first_word($0) && ctime + 0 < start + 0
        if (is_same_type && (is_untouched || mode ~ /^4/)) {
            print old_digest, $0 >>"manifest.new"
        } else {
            changed[++changed_count] = $0
            was_sent[name] = is_known_digest(old_digest)
        }
    }

    function drop_first_word(text) {
        return substr(text, index(text, " ") + 1)
    }

    function is_marker(name) {
        return name ~ "/(pyvenv[.]cfg|conda-meta)$"
    }

    function is_known_digest(digest) {
        return digest ~ /^[0-9a-f]/
    }

    function is_readable(path,    first_line, has_failed) {
        has_failed = (getline first_line <path) < 0
        return !has_failed
    }

    # Whether this is the index of the repository that ../workspaces/git.py has made, which has a file `gridtui`.
    # `git status` rewrites that index.
    function is_own_git_index(name) {
        return name ~ "/[.]git/index$" && is_readable("root/" get_parent(name) "/gridtui")
    }

    # Whether a name is in one of the directories into which conda installs.
    function is_installed_by_conda(name, environment,    directories) {
        directories = "s?bin|lib[^/]*|include|share|etc|man|ssl|conda-meta|compiler_compat|[^/]*-linux-gnu"
        return substr(name, length(environment) + 2) ~ ("^(" directories ")/")
    }

    # Sort the changed line of the listing in $0 into the lists, and print it if it is a result.
    # A file that the controller has sent belongs to the project, even if it is inside an environment.
    function report_change(    name, mode, environment, marker, is_conda) {
        name = get_name()
        mode = $4
        environment = was_sent[name] ? "" : find_environment(name)
        print >>"touched"
        if (is_own_git_index(name)) return
        if (is_marker(name)) print get_parent(name) >>"renewed"

        # In an environment, only regular files can be results. The controller needs the marker of a venv to judge them.
        if (environment != "") {
            if (mode !~ /^8/) return
            marker = environments[environment]
            is_conda = marker ~ /conda-meta$/
            if (is_conda && is_installed_by_conda(name, environment)) return
            if (!is_conda) copy(marker)
        }

        if (mode ~ /^4/) print name >>"created"
        if (mode !~ /^[8a]/) return
        print "+", mode, $5, name
        copy(name)
        if (mode ~ /^a/) print name >>"links"
        else if (environment == "") print name >>"hashed"
        note_database(name)
    }

    # A journal such as a.db-wal is of no use without its SQLite database, a.db. So add that name to `databases`.
    function note_database(name,    database, is_journal) {
        database = name
        is_journal = sub(/-(wal|journal)$/, "", database)
        if (is_journal && !(database in is_copied)) {
            databases[database] = 1
            needs_databases = 1
        }
    }

    # Copy those of `databases` that exist as regular files.
    function copy_databases() {
        while ((getline <"listing") > 0) {
            if ($4 ~ /^8/ && get_name() in databases) copy(get_name())
        }
    }

    # Add the environments that are there now to the list, unless it has them.
    function list_environments(    name, is_listed) {
        while ((getline name <"environments") > 0) is_listed[name] = 1
        close("environments")
        for (name in environments) {
            if (!(name in is_listed)) print name >>"environments"
        }
    }

    # `digests` maps an earlier line of the listing to the digest.
    FILENAME == "manifest" {
        gap = index($0, " ")
        digests[substr($0, gap + 1)] = substr($0, 1, gap - 1)
        next
    }

    # The remaining lines are those of the listing.
    { note_environment() }
    $0 in digests {
        print digests[$0], $0 >>"manifest.new"
        delete digests[$0]
        next
    }
    { differing[++differing_count] = $0 }

    END {
        # `recorded` maps a name to its line of the manifest, for those that the listing no longer has.
        for (line in digests) {
            $0 = digests[line] " " line
            recorded[get_name()] = $0
        }
        for (i = 1; i <= differing_count; i++) {
            $0 = differing[i]
            compare_entry()
        }
        # The listing omits most of what is in these two directories, so that has not been deleted.
        for (name in recorded) {
            if (name !~ "/(__pycache__|site-packages)(/|$)") print "-", name
        }
        list_environments()
        for (i = 1; i <= changed_count; i++) {
            $0 = changed[i]
            report_change()
        }
        if (needs_databases) copy_databases()
    }
'

# compare_workspace START_TIME
# Print the job's changes, and sort the names into lists. See COMPARE_WORKSPACE.
compare_workspace() {
    local start="$1" list
    for list in manifest.new copied hashed created links renewed touched; do
        : >$list || return
    done
    : >>environments || return
    awk -v start="$start" "$AWK_FUNCTIONS$COMPARE_WORKSPACE" manifest listing
}

# keep_cmake_files ATTEMPT_DIRECTORY
# Remove from the list `changes` the deletions that unconfigure_cmake has caused, so that the project keeps these files.
# They count as deleted only if the job has configured the build folder again, or has removed it.
# Call it in the workspace's directory. The file workspace.unconfigured has the folders that unconfigure_cmake has
# cleaned.
keep_cmake_files() {
    local folders="$1/workspace.unconfigured" folder
    [ -e "$folders" ] || return 0
    while IFS= read -r folder; do
        if [ ! -d "root$folder" ] || [ -e "root$folder/CMakeCache.txt" ]; then
            continue
        fi
        # Drop the lines `- ./FOLDER/...`. The status 1 of grep only means that no line remains.
        { grep -vF -e "- .$folder/" changes || [ $? = 1 ]; } >changes.new || return
        mv changes.new changes || return
    done <"$folders"
}

# copy_changed_files TARGET
# Copy the files in the list `copied` to a directory. Meanwhile, write the digests of those in `hashed` to `sums`.
# Call it in the workspace's root/.
copy_changed_files() {
    local target="$1" needed_bytes status
    # This script gets the target as $0. Not every `cp` has --reflink. The other options keep the modes and times (-p),
    # symbolic links (-P), and the directories in each name (--parents).
    local copy='cp --reflink=auto -RpP --parents "$@" "$0" || cp -f -RpP --parents "$@" "$0"'

    # With -l, each of several hard links counts, as its copy will.
    needed_bytes=$(split_names <../copied | xargs -0 du -kl | add_kilobytes)
    await_turn_to_copy "$needed_bytes"
    if ! has_space_for "$target" "$needed_bytes"; then
        # Filling the disk would harm other jobs. But a reflink needs no space.
        copy='cp --reflink=always -RpP --parents "$@" "$0"'
    fi

    # The job may have left unreadable files.
    split_names <../copied | xargs -0 -r sh -c '
        for name in "$@"; do
            [ -r "$name" ] || [ -L "$name" ] || chmod u+r "$name"
        done' sh

    # A read-only file with several links may belong to a data set, as after `ln data/a b`. It gets no digest, so that
    # the next update replaces it. That would otherwise make it writable, and with it the data set.
    split_names <../hashed | xargs -0 -r sh -c '
        exec find "$@" -prune \( -links 1 -o -perm -200 \) -exec sha256sum {} +' sh >../sums &
    split_names <../copied | xargs -0 sh -c "$copy" "$target"
    status=$?
    wait $!
    return $status
}

# print_changes ATTEMPT_DIRECTORY START_TIME
# Print the content of workspace.changes, which ../workspaces/changes.py reads. Call it in the workspace's root/.
# Fails if the disk is full. It has these records, each ended by NUL:
#   = TIME               the start of the job
#   ? ./NAME             an optional file that the job did not get
#   - ./NAME             something deleted
#   + MODE TIME ./NAME   a new or changed file or link
#   ! INODE TIME PATH    a file that has changed outside the workspace
#   * FOLDER             followed by a record with the changed files of a data set
#   ^ TEXT               a warning for the user
#   @ ./NAME             followed by a record with the target of that link
print_changes() {
    local attempt="$1" start="$2" name
    # These two lists already have the records `?`, `-` and `+`. workspace.notes has `!`, `*` and `^`.
    echo "= $start" | cat - ../absent ../changes | split_names || return
    [ ! -e "$attempt/workspace.notes" ] || cat "$attempt/workspace.notes" || return
    while IFS= read -r name; do
        decode_name "$name"
        printf '@ %s\0%s\0' "$decoded" "$(readlink "$decoded")" || return
    done <../links
}

# Add the lines in `touched` to the new manifest, with their digests from `sums`, and let it replace the old one.
# Call it in the workspace's directory. `touched` has the listing's lines of what the job has changed, and `sums` has
# lines `DIGEST  ./NAME` from sha256sum. A file that is not in `sums` gets `-`, an unknown digest.
add_results_to_manifest() {
    # `sums` does not exist if nothing was copied.
    : >>sums || return
    awk "$AWK_FUNCTIONS"'
        FILENAME == "sums" {
            digests[get_name()] = $1
            next
        }
        {
            name = get_name()
            digest = (name in digests) ? digests[name] : "-"
            print digest, $0
        }' sums touched >>manifest.new || return
    mv manifest.new manifest
}

# send_results KEY [all]
# Print the size of an attempt's file workspace.changes on a line, and then that file.
# If someone has touched the results since, this adds a record with a warning.
# With `all`, a tar archive of its work/ follows. The controller starts this as a command (serve.sh).
send_results() {
    local key="$1" wants_files="$2" size
    local warning='^ its results were changed or removed on the node after it had ended, so they may be incomplete'
    cd "$spool/$key" || exit
    size=$(wc -c <workspace.changes) || exit
    # The file `report` dates the job's end. A job can give a file a later mtime, but not a later ctime.
    if [ "$(find work/ -newer report -cnewer report -print -quit 2>/dev/null)" ]; then
        echo $((size + ${#warning} + 1))
        cat workspace.changes || exit
        printf '%s\0' "$warning"
    else
        echo $((size))
        cat workspace.changes || exit
    fi
    if [ "$wants_files" ]; then
        cd work && exec tar -cf - .
    fi
}
