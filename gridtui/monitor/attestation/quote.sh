# shellcheck shell=sh
# Ask the node's TPM for a quote: a signed statement of its registers (PCRs), which record what the node has booted.
#
# attest.py runs this on the node in /bin/sh, and quotes.py parses the output. The arguments are:
#   1. a random number in hexadecimal, which the TPM signs too, so that an old quote cannot be used again
#   2. the registers to quote, such as `sha256:0,1,2`
#   3. `log`, if the firmware's event log is wanted too
# It prints one line `NAME BASE64` for each part of the reply. Comment lines and indentation are not sent to the node.
nonce=$1
registers=$2
extra_part=${3-}

PATH=$PATH:/usr/local/bin:/usr/bin
export LC_ALL=C

# Unload the objects that a program has left in the TPM. Without a resource manager, as with swtpm, they stay loaded.
unload_objects() {
    tpm2_flushcontext -t >/dev/null 2>&1
}

# run_tpm_tool PROGRAM [ARGUMENT...]: run a program of tpm2-tools quietly. If it fails, exit with its status.
run_tpm_tool() {
    "$@" >/dev/null || exit
    unload_objects
}

# Leave nothing behind in the TPM or in work_folder.
clean_up() {
    unload_objects
    # shellcheck disable=SC2164
    cd /
    rm -rf "$work_folder"
}

# Create the signing key. Write the TPM's reference to it into the file `context`, and its public half into `key`.
# It is a primary key, which the TPM derives from its endorsement seed (-C e) each time, so nothing is stored.
create_key() {
    # The key is created inside this TPM and cannot leave it. `restricted|sign` lets it sign only what the TPM itself
    # has produced, such as a quote. It is an ECDSA key on the curve P-256.
    local attributes='fixedtpm|fixedparent|sensitivedataorigin|userwithauth|noda|restricted|sign'
    run_tpm_tool tpm2_createprimary -C e -G ecc256:ecdsa-sha256:null -a "$attributes" -c context
    run_tpm_tool tpm2_readpublic -c context -f der -o key
}

# Exit with a message unless the TPM has a bank (a set) of SHA-256 registers.
# If it has, tpm2_getcap prints `sha256: [ 0, 1, ...`.
require_sha256_bank() {
    if ! tpm2_getcap pcrs | grep -q 'sha256: \[ *[0-9]'; then
        echo 'the TPM has no SHA-256 bank; fix: enable it in the firmware setup' >&2
        exit 1
    fi
}

# Write the quote into the files `message` and `signature`, and the values of the registers into `values`.
create_quote() {
    run_tpm_tool tpm2_quote -c context -l "$registers" -q "$nonce" -g sha256 -f plain -m message -s signature
    run_tpm_tool tpm2_pcrread "$registers" -o values
}

# Copy the firmware's event log into the file `events`. That file stays empty if the log is unreadable.
copy_event_log() {
    cat "${GRIDTUI_EVENT_LOG:-/sys/kernel/security/tpm0/binary_bios_measurements}" >events 2>/dev/null
}

# Print `NAME BASE64` for each file of the reply that is not empty.
print_reply() {
    local part
    for part in key message signature values events; do
        if [ -s "$part" ]; then
            echo "$part $(base64 <"$part" | tr -d '\n')"
        fi
    done
}

if ! command -v tpm2_quote >/dev/null; then
    echo 'tpm2-tools is not installed' >&2
    exit 127
fi
work_folder=$(mktemp -d) || exit
cd "$work_folder" || exit
trap clean_up EXIT

create_key
require_sha256_bank
create_quote
if [ "$extra_part" = log ]; then
    copy_event_log
fi
print_reply
