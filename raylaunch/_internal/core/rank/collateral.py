"""Recognizes collateral failures, which are errors that a rank raises only because one of its peers has failed.

When one rank dies, the other ranks fail in their next collective, with errors such as "Connection closed by peer".
These errors are marked as collateral, so that the coordinator can show the user the root cause instead. torch has no
dedicated exception type for them, so this module also inspects the messages.

A rank calls `is_collateral` with an exception object. `is_collateral_text` applies the same rules to the message in
torch's error file, and `watchdog_ending` to the reason for which torch's NCCL watchdog has aborted a process.
"""

from __future__ import annotations

import re
import sys
from dataclasses import replace

from raylaunch.errors import SHARED_MEMORY_FULL, Ending, RaylaunchError

#: Phrases with which gloo reports a lost peer (torch 2.13). gloo raises RuntimeErrors that name its source file.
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
#: These phrases indicate a local fault rather than a lost peer. NCCL errors have two phrases each, because torch
#: 2.16 prints NCCL's description instead of the error's name.
_LOCAL_FAULTS = {
    "invalid use of NCCL": ("ncclInvalidUsage", "invalid usage (run with"),  # such as two ranks on one GPU
    "invalid argument of NCCL": ("ncclInvalidArgument", "invalid argument (run with"),
    "CUDA error in NCCL": ("ncclUnhandledCudaError", "unhandled cuda error"),
    "CUDA error": ("CUDA error: ",),
    "unusable address": ("failed to listen",),
}
#: A StateError that quotes the `repr` of an error from the user's `state_dict` or `load_state_dict`.
_QUOTED_BY_STATE = re.compile(r"(?:raylaunch\.errors\.)?StateError: .*?\b(RuntimeError|Dist\w*Error)\((.*)")
#: The maximum number of chained exceptions that `is_collateral` inspects.
_CHAIN_LIMIT = 32


class JoinError(RaylaunchError):
    """This rank could not join the process group, because a peer is missing or rank 0's store is unreachable."""


#: The messages that torch's NCCL watchdog prints before it aborts a process. Each key is the fixed start of a message,
#: and its value is a regular expression that captures the reason from the rest.
_WATCHDOG_MESSAGES = {
    "watchdog thread terminated with exception: ": r"(?s:(.+?))(?=\nException raised from|\n\n|\Z)",  # torch 2.13
    "Aborting process on rank ": r"\d+ due to (.+(?:\nNCCL Last Error: .*)?)",  # torch 2.16
}


def is_collateral(error: BaseException) -> bool:
    """Return whether an exception is most likely the consequence of another worker's failure.

    This applies to torch's errors about a lost peer or store, and to any exception that is chained to such an error.
    It doesn't apply to errors from the user's own sockets, even if they have the same message.
    """
    visited: list[BaseException] = []
    to_visit: list[BaseException | None] = [error]
    while to_visit and len(visited) < _CHAIN_LIMIT:
        exception = to_visit.pop()
        if exception is None or any(exception is earlier for earlier in visited):
            continue
        if _is_caused_by_peer(exception):
            return True
        visited.append(exception)
        to_visit += [exception.__context__, exception.__cause__]
    return False


def is_collateral_text(text: str) -> bool:
    """Return whether a printed exception of the form `Type: message` is collateral. See `is_collateral`.

    The module of the type is optional, because torch's `@record` omits it (torch 2.13).
    """
    if quoted := _QUOTED_BY_STATE.match(text):
        text = f"{quoted[1]}: {quoted[2]}"
    if re.match(r"(torch\.distributed\.)?Dist\w*Error:", text):
        return not _is_local_fault(text)
    return text.startswith("RuntimeError:") and _is_collateral_runtime_error(text)


def _is_caused_by_peer(error: BaseException) -> bool:
    """Return whether a single exception reports a lost peer, regardless of the exceptions chained to it."""
    if isinstance(error, JoinError):
        return True

    # Avoid importing torch. If torch hasn't been imported, the error can't be a DistError.
    dist = sys.modules.get("torch.distributed")
    dist_error = getattr(dist, "DistError", ())
    if type(error) is not RuntimeError and not isinstance(error, dist_error):
        return False
    try:
        text = str(error)
    except Exception:  # An argument has a broken __str__, so the error doesn't come from torch.
        return False

    if isinstance(error, dist_error):
        return not _is_local_fault(text)
    return _is_collateral_runtime_error(text)


def _is_collateral_runtime_error(text: str) -> bool:
    if any(phrase in text for phrase in _NCCL_RUNTIME_ERROR):
        return not _is_local_fault(text)
    return "/gloo/" in text and any(phrase in text for phrase in _GLOO_COLLATERAL)


def _is_local_fault(text: str) -> bool:
    has_phrase = any(phrase in text for phrases in _LOCAL_FAULTS.values() for phrase in phrases)
    return has_phrase or bool(SHARED_MEMORY_FULL.search(text))


def watchdog_ending(ending: Ending, stderr: str) -> Ending | None:
    """Return a copy of `ending` that says why torch's NCCL watchdog aborted the process, or None if it didn't."""
    reasons = []
    for prefix, pattern in _WATCHDOG_MESSAGES.items():
        reasons += re.findall(prefix + pattern, stderr)
    if not reasons:
        return None

    reason = reasons[-1]
    error_type = "torch.distributed.DistBackendError"
    collateral = is_collateral_text(f"{error_type}: {reason}")
    return replace(ending, error_type=error_type, message=f"torch's watchdog: {reason}", _collateral=collateral)
