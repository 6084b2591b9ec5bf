# Find the files that a project's job has created or changed.
#
# An attempt is one run of a job. It has a directory in $spool, named by its key, with these files:
#   work/          where the job runs
#   tmp/.gridtui   its ctime is the moment at which the job started (files.sh)
#   sent           the output of list_work before the start. Only a project without a workspace (workspace.sh) has it
#   folder         if it exists, the job runs in place, in the directory that it names
#
# An environment is a Python venv or a conda environment. It belongs to the node, and is no result.
# From other parts of the runner: spool and nl (a newline) from common.sh, PRINT_STATUS from files.sh, and
# AWK_FUNCTIONS from update.sh. That defines these awk functions, for lines that end with ./NAME:
#   trim_time(TIME)          returns the time with at most nine decimals
#   get_name()               returns that name
#   note_environment()       records an environment if the line is its marker, pyvenv.cfg or conda-meta
#   find_environment(NAME)   returns the recorded environment that contains the name, or ""

# Print a line `CTIME INODE SIZE MODE MTIME ./NAME` for each file in work/, except for names with control characters.
# The controller's script that places the inputs calls this too.
list_work() {
    (
        cd work || exit
        find . ! -type d ! -path '*[[:cntrl:]]*' \
            -exec sh -c "$PRINT_STATUS" '%.Z %i %s %a %.Y %n' '%C@ %i %s %m %T@ %p' {} +
    ) 2>/dev/null | awk "$AWK_FUNCTIONS"'{ print trim_time($1), $2, $3, $4, trim_time($5), get_name() }'
}

# Print when the job has started, in seconds since the epoch. Prints nothing if it has not got that far.
# Call it in the attempt's directory.
print_start_time() {
    local time
    time=$(sh -c "$PRINT_STATUS" %.Z %C@ tmp/.gridtui 2>/dev/null)
    # Drop the tenth decimal of find.
    case $time in
        *.??????????) time=${time%?} ;;
    esac
    echo "$time"
}

# This awk program compares two outputs of list_work, the file `sent` and a new one, and prints the unchanged names.
# `start` is the time at which the job started.
#
# Only the ctime shows a write that restores the modification time. A sandbox changes the ctime too, but before the job
# starts. So a file is unchanged if the rest of its line is the same, and its ctime is the same or before the start.
FIND_UNCHANGED='
    {
        ctime = $1
        rest = substr($0, length($1) + 2)
        name = substr($0, index($0, " ./") + 1)
    }
    FILENAME == "sent" {
        sent_ctimes[rest] = ctime
        next
    }
    rest in sent_ctimes && (ctime == sent_ctimes[rest] || ctime + 0 < start + 0) {
        unchanged[name] = 1
        next
    }
    # Only changed files get here. If one is the journal of an SQLite database, keep that database even if it is
    # unchanged, because the journal is of no use without it. Its name is that of the journal without the suffix.
    name ~ /-(wal|journal)$/ {
        database = name
        sub(/-(wal|journal)$/, "", database)
        has_journal[database] = 1
    }
    END {
        for (name in unchanged) {
            if (!(name in has_journal)) print name
        }
    }
'

# Print the names of the inputs in work/ that the job has not changed. Call it in the attempt's directory.
list_unchanged() {
    local job_start
    job_start=$(print_start_time)
    list_work | awk -v start="$job_start" "$FIND_UNCHANGED" sent -
}

# Remove from work/ what need not go back to the project: unchanged inputs and environments.
# What remains then counts as written by the job. Call it in the attempt's directory.
remove_unchanged() {
    [ -e sent ] || return 0
    if ! list_unchanged >unchanged; then
        # A full disk may have cut the last name short, so that it names a result. So treat all inputs as changed.
        printf '' >unchanged
    fi

    (
        # Remove the mark of the job's start, so that count_files (files.sh) counts every remaining file as written.
        # It would otherwise go by ctimes, and miss the files of a renamed directory, whose ctimes are old.
        rm -f tmp/.gridtui
        cd work || exit
        tr '\n' '\0' <../unchanged | xargs -0 -r rm -f
        remove_environments .
        # Remove the directories of the removed files if they are empty now, the deepest first.
        # sed cuts the last part off each name.
        sed 's,/[^/]*$,,' ../unchanged | sort -ru | tr '\n' '\0' | xargs -0 -r rmdir -p
    ) 2>/dev/null
}

# remove_environments DIRECTORY
# Remove the bulk of each venv below the directory: its packages, and its links to Python. Also remove each __pycache__.
# The packages' RECORD files stay. With them, the controller tells the rest from results (../files/environments.py).
remove_environments() {
    local directory="$1"
    # A venv is a directory with a file pyvenv.cfg. The inner shell gets that file as $1, and works in its directory.
    # It deletes two kinds of entries: all in site-packages that is not named RECORD, and the links bin/py*.
    find "$directory" -type f -name pyvenv.cfg -exec sh -c '
        cd "${1%/*}" || exit
        find . -depth \( -path "./lib*/py*/site-packages/*" ! -name RECORD -o -type l -path "./bin/py*" \) -delete
    ' sh {} \;
    find "$directory" -type d -name __pycache__ -prune -exec rm -rf {} +
}

# list_written KEY
# Print the folder of a running attempt, and then `SIZE MTIME ./NAME` for each file that it has written, except in
# environments. Prints nothing if the attempt is gone or runs in place.
list_written() {
    local key="$1" start
    cd "$spool/$key" || exit 0
    [ ! -e folder ] || exit 0
    start=$(print_start_time)
    cd -P work || exit
    pwd || exit

    # Skip names with a line break, and directories that have no results. .gridtui-uv has the downloads of uv.
    # The directory conda-meta is listed because it marks an environment. Each line is `CTIME SIZE MTIME ./NAME`.
    find . \( -name "*$nl*" -o -name __pycache__ -o -name site-packages -o -name .git -o -name .gridtui-uv \) -prune \
        -o \( -type f -o -name conda-meta \) \
        -exec sh -c "$PRINT_STATUS" '%.Z %s %.Y %n' '%C@ %s %T@ %p' {} + 2>/dev/null |
        awk -v start="$start" "$AWK_FUNCTIONS"'
            { note_environment() }
            # Pass on what cannot be parsed, so that the controller reports it.
            !/^[0-9.]+ [0-9]+ [-0-9.]+ [.]/ {
                print
                next
            }
            # Keep the line, without its ctime, if the file has changed since the start.
            $1 + 0 >= start + 0 { lines[++count] = $2 " " trim_time($3) " " get_name() }
            # Only now are all environments known.
            END {
                for (i = 1; i <= count; i++) {
                    $0 = lines[i]
                    if (find_environment(get_name()) == "") print
                }
            }'
}
