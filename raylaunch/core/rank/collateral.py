"""Recognises the errors that a rank raises because a peer has ended: as exceptions, and as printed text."""

from __future__ import annotations

import os
import re
import sys
from dataclasses import replace

from raylaunch.core.system import shared_folders
from raylaunch.errors import Ending, RaylaunchError, signal_name

#: Messages of gloo (torch 2.13) for a lost peer. gloo raises RuntimeErrors that name its source file.
_GLOO_COLLATERAL = (
    "Connection closed by peer",
    "Connection reset by peer",
    "Connection refused",
    "Broken pipe",
    "Socket closed",
    "connectFullMesh failed",
    "Timed out waiting",
)
#: Messages of the NCCL backend of torch 2.16, which raises RuntimeErrors instead of DistBackendErrors.
_NCCL_RUNTIME_ERROR = ("NCCL Last Error: ", "NCCL operation timed out", "NCCL communicator was aborted after")
#: Errors of the backends that a lost peer can't cause. torch 2.16 passes on NCCL's text instead of the error's name.
_OWN_FAULTS = {
    "invalid use of NCCL": ("ncclInvalidUsage", "invalid usage (run with"),  # such as two ranks on one GPU
    "invalid argument of NCCL": ("ncclInvalidArgument", "invalid argument (run with"),
    "CUDA error in NCCL": ("ncclUnhandledCudaError", "unhandled cuda error"),
    "CUDA error": ("CUDA error: ",),
    "unusable address": ("failed to listen",),
}
#: A StateError that quotes the `repr` of an error from the user's `state_dict` or `load_state_dict`.
_QUOTED_BY_STATE = re.compile(r"(?:raylaunch\.errors\.)?StateError: .*?\b(RuntimeError|Dist\w*Error)\((.*)")
#: How many exceptions of a chain `is_collateral` checks.
_CHAIN_LIMIT = 32


class JoinError(RaylaunchError):
    """This rank could not join the process group: a peer is missing, or the endpoint can't be reached."""


#: The last message of torch's NCCL watchdog: its fixed text, and the pattern of the rest, whose group is the reason.
_WATCHDOG = {
    "watchdog thread terminated with exception: ": r"(?s:(.+?))(?=\nException raised from|\n\n|\Z)",  # torch 2.13
    "Aborting process on rank ": r"\d+ due to (.+(?:\nNCCL Last Error: .*)?)",  # torch 2.16
}
#: How much of stderr to search for it, in bytes. The stacks of all signal handlers come after it.
_WATCHDOG_LIMIT = 200_000


def is_collateral(error: BaseException) -> bool:
    """Whether an exception is usually only a consequence of another worker's end.

    That is true for torch's errors about a lost peer or store, and for errors that user code raised while it handled
    such an error. It is false for errors of the user's own sockets, whatever their text.
    """
    seen: list[BaseException] = []
    left: list[BaseException | None] = [error]
    while left and len(seen) < _CHAIN_LIMIT:
        one = left.pop()
        if one is None or any(one is other for other in seen):
            continue
        if _follows_a_peer(one):
            return True
        seen.append(one)
        left += [one.__context__, one.__cause__]
    return False


def is_collateral_text(text: str) -> bool:
    """Do the check of `is_collateral` for the printed type and message of an exception.

    torch's `@record` (2.13) writes the type without its module.
    """
    if quoted := _QUOTED_BY_STATE.match(text):
        text = f"{quoted[1]}: {quoted[2]}"
    if re.match(r"(torch\.distributed\.)?Dist\w*Error:", text):
        return not _is_own_fault(text)
    return text.startswith("RuntimeError:") and _is_collateral_runtime_error(text)


def _follows_a_peer(error: BaseException) -> bool:
    if isinstance(error, JoinError):
        return True
    # Only torch raises these types. If it isn't imported, there can't be any.
    dist = sys.modules.get("torch.distributed")
    dist_error = getattr(dist, "DistError", ())
    if type(error) is not RuntimeError and not isinstance(error, dist_error):
        return False
    try:
        text = str(error)
    except Exception:  # an argument's __str__ raises: not an error of torch
        return False
    return not _is_own_fault(text) if isinstance(error, dist_error) else _is_collateral_runtime_error(text)


def _is_collateral_runtime_error(text: str) -> bool:
    if any(words in text for words in _NCCL_RUNTIME_ERROR):
        return not _is_own_fault(text)
    return "/gloo/" in text and any(words in text for words in _GLOO_COLLATERAL)


def _is_own_fault(text: str) -> bool:
    return any(words in text for texts in _OWN_FAULTS.values() for words in texts)


def watchdog_ending(ending: Ending, stderr: str) -> Ending | None:
    """Return `ending` with the reason of torch's watchdog, which prints it to stderr and raises SIGABRT, or None."""
    if signal_name(ending.signal) != "SIGABRT":
        return None
    try:
        with open(stderr, "rb", opener=shared_folders.opener) as file:
            file.seek(max(0, os.fstat(file.fileno()).st_size - _WATCHDOG_LIMIT))
            text = file.read().decode(errors="replace")
    except OSError:
        return None
    found = [reason for start, rest in _WATCHDOG.items() for reason in re.findall(start + rest, text)]
    if not found:
        return None
    error_type = "torch.distributed.DistBackendError"
    collateral = is_collateral_text(f"{error_type}: {found[-1]}")
    return replace(ending, error_type=error_type, message=f"torch's watchdog: {found[-1]}", collateral=collateral)
