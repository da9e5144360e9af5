"""Builds the seccomp filter with which `sandbox.py` ends a fork before its first effect outside its own memory.

The filter lists the system calls that have no such effect, and the kernel sends SIGSYS instead of executing any other
call. So a missing call costs only a comparison. Python's audit events wouldn't show what a library does from C.

A call is written as `name:number on x86_64:number on aarch64`, with an empty number if that processor lacks the call.
"""

from __future__ import annotations

import errno
import fcntl
import mmap
import os
import platform
import struct
from collections.abc import Collection

#: The kernel's identifier for each supported processor, and the column of its numbers.
PROCESSORS = {"x86_64": (0xC000003E, 1), "aarch64": (0xC00000B7, 2)}

#: The verdicts of a filter. `_SKIP` returns success without executing the call, or an error number that is added to it.
_ALLOW = 0x7FFF0000
_END = 0x30000
_SKIP = 0x50000
#: The instructions of classic BPF.
_LOAD = 0x20
_AND = 0x54
_JUMP = 0x05
_JUMP_IF_EQUAL = 0x15
_RETURN = 0x06

#: The first argument of the calls in these two groups is a descriptor.
_WRITING = "write:1:64 writev:20:66 sendto:44:206"
_READING = """
    read:0:63 readv:19:65 pread64:17:67 preadv:295:69 preadv2:327:286 lseek:8:62 fadvise64:221:223 readahead:187:213
    getdents64:217:61 dup:32:23 dup2:33: dup3:292:24 recvfrom:45:207 getsockname:51:204 epoll_ctl:233:21 epoll_wait:232:
    epoll_pwait:281:22
"""
#: The paragraphs have the calls for files, memory, threads, an event loop, signals and time, and facts of the system.
_HARMLESS = """
    stat:4: lstat:6: fstat:5:80 newfstatat:262:79 statx:332:291 statfs:137:43 fstatfs:138:44 access:21: faccessat:269:48
    faccessat2:439:439 readlink:89: readlinkat:267:78 getxattr:191:8 lgetxattr:192:9 fgetxattr:193:10 getcwd:79:17
    chdir:80:49 umask:95:166 close:3:57

    brk:12:214 munmap:11:215 mremap:25:216 mprotect:10:226 madvise:28:233 mincore:27:232 mbind:237:235
    get_mempolicy:239:236 set_mempolicy:238:237 membarrier:324:283

    futex:202:98 set_robust_list:273:99 rseq:334:293 arch_prctl:158: prctl:157:167 sched_yield:24:124
    sched_getaffinity:204:123 sched_getparam:143:121 sched_getscheduler:145:120 sched_get_priority_max:146:125
    sched_get_priority_min:147:126 exit:60:93 exit_group:231:94

    pipe:22: pipe2:293:59 socketpair:53:199 eventfd2:290:19 epoll_create1:291:20 poll:7: ppoll:271:73 select:23:
    pselect6:270:72

    rt_sigaction:13:134 rt_sigprocmask:14:135 rt_sigreturn:15:139 sigaltstack:131:132 restart_syscall:219:128 alarm:37:
    setitimer:38:103 nanosleep:35:101 clock_nanosleep:230:115 clock_gettime:228:113 clock_getres:229:114
    gettimeofday:96:169 time:201: times:100:153

    getrusage:98:165 getrlimit:97:163 getrandom:318:278 getcpu:309:168 uname:63:160 sysinfo:99:179 getpid:39:172
    getppid:110:173 gettid:186:178 getuid:102:174 geteuid:107:175 getgid:104:176 getegid:108:177
"""


def build_filter(*, lost: Collection[int], read_only: Collection[int]) -> bytes:
    """Return a filter that also ends any use of the descriptors in `lost`, and any write to those in `read_only`.

    The first rule that matches decides. Other descriptors may be written, because they can only be the fork's own.
    """
    changing_flags = os.O_WRONLY | os.O_RDWR | os.O_CREAT | os.O_TRUNC
    clone_thread = 0x10000
    # These are TCGETS, TCGETS2 and TIOCGWINSZ, which ask about a terminal, and FIONBIO, FIONCLEX and FIOCLEX.
    own_requests = [0x5401, 0x802C542A, 0x5413, 0x5421, 0x5450, 0x5451]
    own_commands = [fcntl.F_DUPFD, fcntl.F_DUPFD_CLOEXEC, fcntl.F_GETFD, fcntl.F_SETFD, fcntl.F_GETFL, fcntl.F_SETFL]
    instructions = [
        _instruction(_LOAD, 4),  # A call of another processor, as from 32-bit code, has other numbers.
        _instruction(_JUMP_IF_EQUAL, PROCESSORS[platform.machine()][0], if_true=1),
        _instruction(_RETURN, _END),
        *_rule(_END, f"{_READING} {_WRITING} fcntl:72:25 flock:73:32", argument=0, values=lost),
        *_rule(_END, _WRITING, argument=0, values=read_only),
        *_rule(_END, "madvise:28:233", argument=2, values=[mmap.MADV_REMOVE]),
        *_rule(_ALLOW, f"{_READING} {_WRITING} {_HARMLESS}", mask=0),
        *_rule(_ALLOW, "open:2:", argument=1, mask=changing_flags),
        *_rule(_ALLOW, "openat:257:56", argument=2, mask=changing_flags),
        *_rule(_ALLOW, "mmap:9:222", argument=2, mask=mmap.PROT_WRITE),
        *_rule(_ALLOW, "mmap:9:222", argument=3, mask=mmap.MAP_SHARED),
        *_rule(_ALLOW, "ioctl:16:29", argument=1, values=own_requests),
        *_rule(_ALLOW, "fcntl:72:25", argument=1, values=[*own_commands, fcntl.F_GETLK]),
        *_rule(_ALLOW, "prlimit64:302:261 sched_setaffinity:203:122", argument=0, values=[0]),  # 0 is the caller.
        *_rule(_ALLOW, "clone:56:220", argument=0, mask=clone_thread, values=[clone_thread]),
        # A filter can't read the flags of `clone3`. glibc falls back to `clone`, as it does on an old kernel.
        *_rule(_SKIP + errno.ENOSYS, "clone3:435:435", mask=0),
        # HDF5 and SQLite lock a file even to read it, and a real lock could make the rank's next write fail.
        *_rule(_SKIP, "flock:73:32", argument=1, mask=fcntl.LOCK_EX),
        *_rule(_SKIP, "fcntl:72:25", argument=1, values=[fcntl.F_SETLK]),
        _instruction(_RETURN, _END),
    ]
    return b"".join(instructions)


def _rule(
    verdict: int, calls: str, *, argument: int = 0, mask: int = 0xFFFFFFFF, values: Collection[int] = (0,)
) -> list[bytes]:
    """Return the instructions that give a verdict on the calls whose argument, under the mask, is one of the values."""
    _, column = PROCESSORS[platform.machine()]
    numbers = [int(number) for call in calls.split() if (number := call.split(":")[column])]
    test = [_instruction(_LOAD, 16 + 8 * argument), _instruction(_AND, mask)]
    for value in values:
        test += [_instruction(_JUMP_IF_EQUAL, value, if_false=1), _instruction(_RETURN, verdict)]
    jumps = [_instruction(_JUMP_IF_EQUAL, number, if_true=len(numbers) - place) for place, number in enumerate(numbers)]
    return [_instruction(_LOAD, 0), *jumps, _instruction(_JUMP, len(test)), *test]


def _instruction(code: int, operand: int, *, if_true: int = 0, if_false: int = 0) -> bytes:
    """Return an instruction. A jump counts the instructions that it skips, and a load has an offset in seccomp_data."""
    return struct.pack("HBBI", code, if_true, if_false, operand)
