"""Runs a command as if Linux had no pidfds: `python old_kernel.py ERROR COMMAND...`.

A seccomp filter answers the system calls that are newer than Linux 4.18 with ERROR, such as ENOSYS or EPERM.
"""

from __future__ import annotations

import ctypes
import errno
import os
import struct
import sys

#: pidfd_send_signal. On all architectures, the system calls since Linux 5.1 have this number or a higher number.
FIRST_NEW_CALL = 424
CLONE3 = 435

# Constants from the Linux headers.
LOAD_NUMBER = 0x20
JUMP_IF_EQUAL = 0x15
JUMP_IF_AT_LEAST = 0x35
RETURN = 0x06
FAIL = 0x50000
ALLOW = 0x7FFF0000
PR_SET_SECCOMP = 22
PR_SET_NO_NEW_PRIVS = 38
SECCOMP_MODE_FILTER = 2

if __name__ == "__main__":
    rules = [
        (LOAD_NUMBER, 0, 0, 0),
        # glibc can't start threads if clone3 fails with another error.
        (JUMP_IF_EQUAL, 0, 1, CLONE3),
        (RETURN, 0, 0, FAIL | errno.ENOSYS),
        (JUMP_IF_AT_LEAST, 0, 1, FIRST_NEW_CALL),
        (RETURN, 0, 0, FAIL | getattr(errno, sys.argv[1])),
        (RETURN, 0, 0, ALLOW),
    ]
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *rule) for rule in rules))
    program = struct.pack("HP", len(rules), ctypes.addressof(code))
    libc = ctypes.CDLL(None)
    assert libc.prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) == 0
    assert libc.prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, program, 0, 0) == 0
    os.execvp(sys.argv[2], sys.argv[2:])
