# shellcheck shell=sh
# Functions that run Slurm's programs on the login node. commands.py sends this text, followed by calls of them.

# Remove the variables that change what Slurm's programs select and print. Only those that name the configuration stay.
# This also keeps them out of jobs: sbatch passes on the variables SLURM_* even with --export=NONE.
clear_slurm_variables() {
    local name prefixes='SLURM|SBATCH|SQUEUE|SCANCEL|SCONTROL|SINFO|SACCT'
    # From a line such as `SQUEUE_USERS=ann`, sed prints the name.
    for name in $(env | sed -nE "s/^(($prefixes)_[A-Za-z0-9_]*)=.*/\\1/p"); do
        case $name in
            SLURM_CONF | SLURM_CONF_SERVER) ;;
            *) unset "$name" ;;
        esac
    done
    export LC_ALL=C
}

# Print the environment that the user has after logging in. If that fails, print the current one.
read_profile() {
    local login_shell
    case $SHELL in
        */bash | */zsh | */ksh | */fish) login_shell=$SHELL ;;
        # tcsh accepts -l only without other options. Sites keep a version of their profile for sh.
        *) login_shell=/bin/sh ;;
    esac
    # `echo` ends a line that the profile may have begun.
    timeout 20 "$login_shell" -l -c 'echo; exec env' 2>/dev/null </dev/null || env
}

# Export those variables of the login profile that Slurm's programs need in order to run.
load_profile() {
    local names='PATH|LD_LIBRARY_PATH|SLURM_CONF|SLURM_CONF_SERVER'
    # sed turns NAME=VALUE into `export NAME='VALUE'`. It drops lines with a quote, which would end the value.
    eval "$(read_profile | sed -nE "/'/d; s/^($names)=(.*)/export \\1='\\2'/p")"
}

# Succeed if jobs can be submitted from this machine. If Slurm is installed but does not work, print its error.
test_login_node() {
    local error status
    # A site may put Slurm in PATH only through the login profile.
    command -v sbatch >/dev/null || load_profile
    command -v sbatch >/dev/null || return

    error=$(timeout 5 sinfo --summarize 2>&1)
    status=$?
    # `timeout` exits with 124 if the time is up. That says nothing against this node: if Slurm's central daemon is
    # down, sinfo is slow on every node.
    if [ $status = 0 ] || [ $status = 124 ]; then
        return 0
    fi
    case $error in
        # With PrivateData=nodes, users may not call sinfo.
        *denied*) return 0 ;;
    esac
    echo "$error" >&2
    return 1
}

# describe_cluster NODE_FORMAT
# Print the login and Slurm's configuration as lines `NAME = VALUE`. Then print the nodes in that format of sinfo.
describe_cluster() {
    local node_format="$1" config config_file
    printf 'User = %s\nHome = %s\n' "$(id -un)" "$HOME"
    config=$(scontrol show config) || return
    printf '%s\n' "$config"

    # Take the path from the line `SLURM_CONF = /etc/slurm/slurm.conf`.
    # `Managed` says that gridtui's playbook has written it.
    config_file=$(printf '%s\n' "$config" | sed -n 's/^SLURM_CONF  *= //p')
    if grep -qs '^# Written by the playbook slurm' "$config_file"; then
        echo 'Managed = yes'
    fi

    if ! sinfo --noheader --Node --all "--Format=$node_format"; then
        # That is no error on a cluster that hides its nodes from users.
        printf '%s\n' "$config" | grep -q '^PrivateData.*nodes'
    fi
}

# apply_commands COMMANDS JOB_ID...
# Run each command for each job, with the id as its last argument. Fails if any of them has failed.
# In COMMANDS, each command ends with a semicolon: `scancel --signal=CONT;scancel --batch --signal=CONT;`.
apply_commands() {
    local commands="$1" job_id remaining next_command status=0
    shift
    for job_id; do
        remaining=$commands
        while [ "$remaining" ]; do
            # Split at the first semicolon.
            next_command=${remaining%%;*}
            remaining=${remaining#*;}
            $next_command "$job_id" || status=1
        done
    done
    return $status
}

# update_node NAME=VALUE...
# Run `scontrol update`. If Slurm does not permit that to this user, try it with sudo. Prints the reason for a failure.
update_node() {
    local error
    if error=$(scontrol update "$@" 2>&1); then
        return 0
    fi
    case $error in
        # Slurm says `Invalid user id` or `Access/permission denied` to a user who lacks the right.
        *'user id'* | *denied*)
            if sudo -n "$(command -v scontrol)" update "$@"; then
                return 0
            fi
            error='this needs a Slurm operator, or sudo without a password'
            ;;
    esac
    printf '%s\n' "$error" >&2
    return 1
}
