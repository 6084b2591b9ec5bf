# shellcheck shell=sh
# Run a script as a user who may submit jobs. engine.py runs access.sh through this.
# The arguments are those of `sh -c`: the script's text, its name, and its own arguments.

if [ "$(id -u)" != 0 ]; then
    exec sh -c "$@"
fi

# HTCondor refuses jobs of root. gridtui's playbook names a user who takes its place.
if ! user=$(condor_config_val GRIDTUI_ROOT_USER 2>/dev/null); then
    echo 'root cannot submit jobs; set gridtui_job_user, or jobs.htcondor.login to USER@HOST' >&2
    exit 1
fi
cd / || exit
exec setpriv --reuid "$user" --regid "$(id -g "$user")" --init-groups --reset-env sh -c "$@"
