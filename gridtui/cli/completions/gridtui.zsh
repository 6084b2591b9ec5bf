#compdef gridtui

# Offer the completions of the current word. gridtui prints each as NAME or NAME:DESCRIPTION.
_gridtui() {
    local -a found
    # (j: :) joins the words up to the current one with spaces, and (f) splits the answer into lines.
    found=(${(f)"$(command gridtui generate zsh --complete "${(j: :)words[1,CURRENT]}" </dev/null 2>/dev/null)"})

    # The answer `/` means that zsh should complete file names.
    if [[ ${found[1]-} == / ]]; then
        # Skip the `--option=` in front of a name.
        compset -P '--[^=]#='
        _files
    else
        _describe gridtui found
    fi
}

# zsh either loads this file from $fpath at the first Tab, or the user reads it with `source`.
if [[ ${zsh_eval_context[-1]} == loadautofunc ]]; then
    _gridtui "$@"
else
    compdef _gridtui gridtui
fi
