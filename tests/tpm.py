"""Boot sequences for a software TPM: the commands that measure them, and the event log that firmware would write."""

import hashlib
import struct

IPL = 0x0D
EFI_VARIABLE = 0x80000001
EFI_PROGRAM = 0x80000003


def boot(kernel=b"6.1.0-28", secure=True):
    """Return (register, event type, event data, measured data)."""
    variable = bytes(16) + struct.pack("<QQ", 10, 1) + "SecureBoot".encode("utf-16-le") + bytes([secure])
    file = "\\EFI\\debian\\grubx64.efi\0".encode("utf-16-le")
    path = b"\x04\x04" + struct.pack("<H", len(file) + 4) + file + b"\x7f\xff\x04\x00"
    return [
        (0, 8, "1.2.3\0".encode("utf-16-le"), b"firmware"),
        (7, EFI_VARIABLE, variable, variable),
        (4, EFI_PROGRAM, struct.pack("<4Q", 0, 0, 0, len(path)) + path, b"grub"),
        (9, IPL, b"/boot/vmlinuz\0", kernel),
    ]


def event_log(events):
    header = b"Spec ID Event03\0" + struct.pack("<I4BI4HB", 0, 0, 2, 0, 2, 2, 0x04, 20, 0x0B, 32, 0)
    log = struct.pack("<II20xI", 0, 3, len(header)) + header
    for pcr, kind, data, measured in events:
        digests = b"\x04\0" + hashlib.sha1(measured).digest() + b"\x0b\0" + hashlib.sha256(measured).digest()
        log += struct.pack("<III", pcr, kind, 2) + digests + struct.pack("<I", len(data)) + data
    return log


def extend_command(events):
    return "tpm2_pcrextend " + " ".join(
        f"{pcr}:sha256={hashlib.sha256(data).hexdigest()}" for pcr, _, _, data in events
    )
