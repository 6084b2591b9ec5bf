# Create a node's input cache if needed. Print its absolute path, and then the digest of each object in it.
#
# node_cache.py runs this on the node. $1 is the cache's path, relative to the login's state directory.
umask 077
case ${XDG_STATE_HOME:-} in
    /*) state=$XDG_STATE_HOME ;;
    *) state=${HOME:?}/.local/state ;;
esac
cache=$state/$1

cd / || exit
mkdir -p "$cache/objects" "$cache/incoming/small" "$cache/incoming/large" || exit
cd "$cache" || exit
pwd -P || exit
exec ls objects
