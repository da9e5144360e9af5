"""Chooses the `Cause` of an exception, in the process that observes the exception. `causes.py` has the table.

A rank passes an exception object to `ending_of`. The agent sometimes has only a text, from torch's error file or from
torch's NCCL watchdog, and passes that text to `cause_of_text`.

When one rank dies, the other ranks fail in their next collective, with errors such as "Connection closed by peer".
These errors count as *collateral*, so that the coordinator can show the user the root cause instead. torch has no
dedicated exception type for them, so this module also inspects the messages.
"""

from __future__ import annotations

import re
import sys
import traceback
from collections.abc import Iterator
from dataclasses import replace

from raylaunch._internal.failures.causes import SHARED_MEMORY_FULL, Cause
from raylaunch._internal.failures.endings import Ending, EndKind
from raylaunch._internal.failures.errors import CheckpointError, NotFiniteError, RaylaunchError, StateError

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
    "CUDA error": ("CUDA error: ", "CUDA driver error: "),
    "unusable address": ("failed to listen",),
}
#: Matches the message of an ncclSystemError or an ncclInternalError.
_AMBIGUOUS_NCCL_ERROR = re.compile("ncclSystemError|unhandled system error|ncclInternalError|internal error - please")
#: Matches the details of an NCCL error that was caused by the termination of a peer.
_PEER_DISCONNECTED = re.compile("Connection (refused|reset|closed)|connection abort|Broken pipe")
#: CUDA's description of the error 214, which torch, Triton and NCCL quote.
_ECC_ERROR = "uncorrectable ECC error encountered"
#: torch 2.13 raises the errors of cuBLAS, cuDNN, CUDA's driver and gloo as plain RuntimeErrors. This matches their
#: lines in a traceback, which also shows chained exceptions, and the errors that a DataLoader raises again.
_DEVICE_ERROR_LINE = re.compile(r"^[\w.]+: (CUDA error: |CUDA driver error: |cuDNN error: |\[.*/gloo/)", re.MULTILINE)
#: The causes of State's errors.
_STATE_CAUSES = {
    CheckpointError: Cause.STORAGE_ERROR,
    NotFiniteError: Cause.DIVERGENCE,
    StateError: Cause.WRONG_STATE,
}
#: A StateError that quotes the `repr` of an error from the user's `state_dict` or `load_state_dict`.
_QUOTED_BY_STATE = re.compile(r"(?:raylaunch\.)?StateError: .*?\b(RuntimeError|Dist\w*Error)\((.*)")
#: The maximum number of chained exceptions that are inspected.
_CHAIN_LIMIT = 32


class JoinError(RaylaunchError):
    """This rank could not join the process group, because a peer is missing or rank 0's store is unreachable."""


#: The messages that torch's NCCL watchdog prints before it aborts a process. Each key is the fixed start of a message,
#: and its value is a regular expression that captures the reason from the rest.
_WATCHDOG_MESSAGES = {
    "watchdog thread terminated with exception: ": r"(?s:(.+?))(?=\nException raised from|\n\n|\Z)",  # torch 2.13
    "Aborting process on rank ": r"\d+ due to (.+(?:\nNCCL Last Error: .*)?)",  # torch 2.16
}


def ending_of(
    error: BaseException, *, no_restart_on: tuple[type[BaseException], ...] = (), skip_frames: int = 0
) -> Ending:
    """Return the `Ending` of a worker whose program raised `error`.

    `sys.exit(0)` and `sys.exit()` count as a normal return. The outermost `skip_frames` frames are omitted from the
    traceback.
    """
    trace = error.__traceback__
    for _ in range(skip_frames):
        if trace is not None and trace.tb_next is not None:
            trace = trace.tb_next

    try:
        traceback_text = "".join(traceback.format_exception(type(error), error, trace))
    except Exception as formatting_error:  # The user's `__str__` or `__repr__` may raise anything.
        traceback_text = f"(the traceback can't be shown: {type(formatting_error).__name__})"
    try:
        message = str(error)
    except Exception as formatting_error:
        message = f"(its message can't be shown: {type(formatting_error).__name__})"

    if isinstance(error, SystemExit):
        code = error.code
        if code is None or code == 0:
            return Ending(EndKind.RETURNED)
        # As in Python itself, `sys.exit("text")` results in exit code 1.
        exit_code = int(code) if isinstance(code, int) else 1
        exit_message = "" if isinstance(code, int) else message
        cause = collateral_cause(exit_message) if is_collateral(error) else Cause.EXCEPTION
        return Ending(EndKind.EXITED, exit_code=exit_code, message=exit_message, traceback=traceback_text, _cause=cause)

    name = type(error).__qualname__
    module = type(error).__module__
    error_type = name if module in ("builtins", "__main__") else f"{module}.{name}"
    return Ending(
        EndKind.RAISED,
        error_type=error_type,
        message=message,
        traceback=traceback_text,
        _cause=_cause_of_exception(error, message, traceback_text, no_restart_on=no_restart_on),
    )


def _cause_of_exception(
    error: BaseException, message: str, traceback_text: str, *, no_restart_on: tuple[type[BaseException], ...]
) -> Cause:
    # This check comes first, because gloo's errors are RuntimeErrors, which `no_restart_on` may list. A lost peer may
    # also cause a StateError, by interrupting a collective in `load_state_dict`.
    if is_collateral(error):
        return collateral_cause(message)
    if _ECC_ERROR in message and not isinstance(error, no_restart_on):
        return Cause.ECC_ERROR
    state_cause = next((cause for kind, cause in _STATE_CAUSES.items() if isinstance(error, kind)), None)
    if isinstance(error, no_restart_on) and state_cause is not Cause.WRONG_STATE:
        return Cause.NO_RESTART
    if state_cause is not None:
        return state_cause
    has_device_type = any(isinstance(exception, _device_error_types()) for exception in _chain(error))
    if has_device_type or _DEVICE_ERROR_LINE.search(traceback_text):
        return Cause.DEVICE_ERROR
    return Cause.EXCEPTION


def cause_of_text(error_type: str, message: str, *, default: Cause) -> Cause:
    """Return the cause of an exception of which only the full name of the class and the message are known."""
    if is_collateral_text(f"{error_type}: {message}"):
        return collateral_cause(message)
    if _ECC_ERROR in message:
        return Cause.ECC_ERROR
    causes_by_name = {f"{kind.__module__}.{kind.__name__}": cause for kind, cause in _STATE_CAUSES.items()}
    return causes_by_name.get(error_type, default)


def collateral_cause(message: str) -> Cause:
    """Return the cause of a collateral error.

    An ncclSystemError or an ncclInternalError that mentions no lost connection may be a fault of the rank's own node.
    Broken InfiniBand hardware causes such errors, for example.
    """
    is_ambiguous = _AMBIGUOUS_NCCL_ERROR.search(message) and not _PEER_DISCONNECTED.search(message)
    return Cause.NETWORK_ERROR if is_ambiguous else Cause.LOST_PEER


def _device_error_types() -> tuple[type[BaseException], ...]:
    """Return the types that point to a device, or to the network between ranks. This function doesn't import torch."""
    torch_types = (
        getattr(sys.modules.get("torch"), "AcceleratorError", None),
        getattr(sys.modules.get("torch"), "OutOfMemoryError", None),
        getattr(sys.modules.get("torch.cuda"), "CudaError", None),
        getattr(sys.modules.get("torch.distributed"), "DistError", None),
    )
    return tuple(filter(None, torch_types))


def is_collateral(error: BaseException) -> bool:
    """Return whether an exception is most likely the consequence of another worker's failure.

    This applies to torch's errors about a lost peer or store, and to any exception that is chained to such an error.
    It doesn't apply to errors from the user's own sockets, even if they have the same message.
    """
    return any(map(_is_caused_by_peer, _chain(error)))


def _chain(error: BaseException) -> Iterator[BaseException]:
    """Yield an exception, its cause and its context, and so on."""
    visited: list[BaseException] = []
    to_visit: list[BaseException | None] = [error]
    while to_visit and len(visited) < _CHAIN_LIMIT:
        exception = to_visit.pop()
        if exception is None or any(exception is earlier for earlier in visited):
            continue
        yield exception
        visited.append(exception)
        to_visit += [exception.__context__, exception.__cause__]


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
    cause = cause_of_text(error_type, reason, default=Cause.ABORT)
    return replace(ending, error_type=error_type, message=f"torch's watchdog: {reason}", _cause=cause)
