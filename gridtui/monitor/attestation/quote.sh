# shellcheck shell=sh
# Arguments: a nonce, a PCR selection, and `log` to include the event log. Prints one line of base64 for each part.
# The key is a primary key, which the TPM derives from its endorsement seed each time, so nothing is stored.
PATH=$PATH:/usr/local/bin:/usr/bin
export LC_ALL=C
command -v tpm2_quote >/dev/null || { echo 'tpm2-tools is not installed' >&2; exit 127; }
work=$(mktemp -d) && cd "$work" || exit
trap 'tpm2_flushcontext -t >/dev/null 2>&1; cd /; rm -rf "$work"' EXIT
# Without a resource manager, as with swtpm, each program leaves its objects loaded.
tpm() { "$@" >/dev/null && { tpm2_flushcontext -t || :; } >/dev/null 2>&1 || exit; }
tpm tpm2_createprimary -C e -G ecc256:ecdsa-sha256:null -a 'fixedtpm|fixedparent|sensitivedataorigin|userwithauth|noda|restricted|sign' -c context
tpm tpm2_readpublic -c context -f der -o key
tpm2_getcap pcrs | grep -q 'sha256: \[ *[0-9]' || { echo 'the TPM has no SHA-256 bank; fix: enable it in the firmware setup' >&2; exit 1; }
tpm tpm2_quote -c context -l "$2" -q "$1" -g sha256 -f plain -m message -s signature
tpm tpm2_pcrread "$2" -o values
[ "${3-}" != log ] || cat "${GRIDTUI_EVENT_LOG:-/sys/kernel/security/tpm0/binary_bios_measurements}" >events 2>/dev/null
for part in key message signature values events; do
    [ ! -s $part ] || echo "$part $(base64 <$part | tr -d '\n')"
done
