# shellcheck shell=sh disable=SC2154 # submit.py prepends gt_level, gt_name and gt_outputs
# Run the wrapper in HTCondor's scratch directory, and pack the results: run.sh POSITION MACHINE.

gt_pack() { # arguments of find
    # shellcheck disable=SC2016
    LC_ALL=C find . "$@" ! -type s -exec sh -c \
        'exec tar -cf - $(tar --no-unquote --version >/dev/null 2>&1 && echo --no-unquote) --no-recursion "$@"' sh {} +
}

gt_pack_results() ( # unchanged inputs go back only if they are outputs too
    chmod u+rx work && cd work || exit 0
    find . ! -type l ! -perm -400 -exec chmod u+rX {} \;
    if find . -prune -cnewer ../tmp/.gridtui- >/dev/null 2>&1; then
        gt_pack -cnewer ../tmp/.gridtui- && gt_outputs ! -cnewer ../tmp/.gridtui-
    else
        gt_pack
    fi
)

export PATH HOME="${HOME:-$PWD/tmp}"
gt_job='' gt_stopped=''
: >log
: >work.tar
# HTCondor streams a copy, because its stream blocks while the access point is down.
tail -c +1 -f log &
gt_tail=$!
trap 'gt_stopped=1; kill $gt_job' TERM
/bin/sh job.sh "$1" "$(gt_name "$2")" >>log 2>&1 &
gt_job=$!
[ -z "$gt_stopped" ] || kill $gt_job
until wait $gt_job; gt_status=$?; ! kill -0 $gt_job; do :; done

# HTCondor discards the files of a removed or evicted job, so let the stream catch up.
[ -z "$gt_stopped" ] || sleep 1
kill $gt_tail
if gt_error=$(gt_pack_results 2>&1 >work.tar); then
    sed "1s/level=plain/level=$gt_level/" report >result
else
    : >work.tar
    echo "exit=$gt_status cause=disk why=cannot pack the outputs: $gt_error" >result
fi
exit $gt_status
