# bash completion for gridtui

# Put the completions into COMPREPLY. bash passes the word that it will replace as the second argument.
_gridtui() {
    local line="${COMP_LINE:0:COMP_POINT}" # up to the cursor
    local word="$2"
    mapfile -t COMPREPLY < <(command gridtui generate bash --complete "$line" --word "$word" </dev/null 2>/dev/null)

    # The answer `/` means that bash should complete file names.
    if [[ ${COMPREPLY[0]-} == / ]]; then
        COMPREPLY=()
        compopt -o default
    fi
}
complete -F _gridtui gridtui
