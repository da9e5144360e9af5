"""The timeouts of a run, and the limits for stops and outages that derive from them."""

from __future__ import annotations

from dataclasses import dataclass, fields
from typing import Any, Literal

from raylaunch._internal.failures.errors import ConfigError
from raylaunch._internal.options.checks import with_argument_hints
from raylaunch._internal.options.spellings import given, wording

#: The longest allowed timeout, in seconds (about three years). Much larger values would overflow system timers.
LONGEST_TIMEOUT = 1e8
#: The default of `timeouts.save` in seconds.
DEFAULT_SAVE_SECONDS = 600.0
#: Whether a stop of this process's runs waits for a save if `timeouts.save` has its default. The pytest plugin
#: clears it.
stop_awaits_save = True
#: The defaults of `timeouts.unreachable` in seconds (ADR 57). The long limit is below NCCL's default timeout of 600 s.
#: With its default settings, Ray 2.60 declares a silent node dead after about a minute, and a cut-off node must
#: have killed its ranks by then.
ELASTIC_OUTAGE_SECONDS = 9.0
DEFAULT_OUTAGE_SECONDS = 50.0
LONG_OUTAGE_SECONDS = 300.0
#: A test compares these values with `own_ray.outage_variables`, which the coordinator can't import.
OUTAGE_ADVICE = (
    "To raise Ray's limit, set these variables on all nodes before Ray starts: RAY_health_check_timeout_ms=86000"
    " RAY_grpc_client_keepalive_timeout_ms=430000 RAY_gcs_rpc_server_reconnect_timeout_s=430"
    " RAY_subscriber_timeout_ms=430000"
)
#: The shortest lease in seconds. A busy node may stall for many seconds, and so may the coordinator.
MIN_LEASE_SECONDS = 50.0
#: After its lease has expired, a worker tries for this many seconds more, because it may merely have been suspended.
LEASE_RETRY_SECONDS = 10.0
#: The longest pause between two retransmissions of Linux's TCP, in seconds.
MAX_RETRANSMISSION_SECONDS = 120.0
#: A silent worker is first reported after this many seconds, or after half of `timeouts.unresponsive` if that is less.
SILENT_WORKER_SECONDS = 30.0
#: The values other than numbers that fields of `Timeouts` accept, and how an error describes those values, in Python
#: and on a command line.
_SPECIAL_TIMEOUTS = {"placement": ("auto", None), "unreachable": ("auto",), "hang": ("auto", None)}
_OUTAGE_NOTE = "The wait always has a limit, because Ray itself gives up a silent node"
_TIMEOUT_ADVICE = {
    "placement": (', or "auto", or None for no limit', ""),
    "unreachable": (f', or "auto". {_OUTAGE_NOTE}', f", or auto. {_OUTAGE_NOTE}"),
    "hang": (', or "auto", or None to disable hang detection', ", or auto, or 0 to disable hang detection"),
}
_MAY_BE_ZERO = ("placement", "last_call", "save", "shutdown", "min_generation_age")


@dataclass(frozen=True, kw_only=True)
class Timeouts:
    """The timeouts of a run, in seconds. There is no timeout for training itself.

    Unless stated otherwise, the defaults are based on judgment rather than on measurements.

    Example:
        Wait up to an hour for resources, and restart after ten minutes without progress::

            timeouts = raylaunch.Timeouts(placement=3600, hang=600)
            raylaunch.run(train, num_workers=8, timeouts=timeouts)

    Raises:
        ConfigError: A value isn't a number between 0 and 1e8. Only `placement`, `last_call`, `save`, `shutdown` and
            `min_generation_age` may be 0. Only `placement` and `hang` may be None.
    """

    #: How long to wait for the resources of the minimum number of workers. With 0, the run fails unless the resources
    #: are free. With None, there is no limit.
    #:
    #: With "auto", the limit depends on the cluster. If the cluster is large enough but busy with other jobs, the run
    #: waits indefinitely. In other cases, the run waits for 600 s, except that a new run gives up sooner if the cluster
    #: is too small and can't grow.
    placement: float | Literal["auto"] | None = "auto"
    #: How long a worker may take to start its process and import its modules, once its resources are reserved. The same
    #: timeout applies again to loading the training function, and to joining the process group. Later waits in that
    #: group are limited by `collective`.
    start: float = 300.0
    #: How long to wait for additional workers once the minimum number is ready. torchrun waits 30 s. Unless the
    #: value is 0, a run also waits during its first 10 s for workers that are already starting.
    last_call: float = 1.0
    #: How long a stop or a planned change waits for a checkpoint, if the program can save on request, for example with
    #: a `State` that has a `path`. The ranks never get less time than `shutdown`.
    #:
    #: In a Ray job, a stopped run allows at least the time in Ray's environment variable RAY_JOB_STOP_WAIT_TIME_S.
    #: `ray job stop` kills the job after that time regardless of this timeout, so increase the variable if saving takes
    #: longer.
    save: float = DEFAULT_SAVE_SECONDS
    #: How long the ranks may take to exit after raylaunch sends them SIGTERM, or after a stop for which no save is
    #: expected. Ranks that remain are then killed with SIGKILL. A program that saves in its own signal handler must
    #: finish within this time.
    shutdown: float = 10.0
    #: How long the run waits for a node that can't be reached over the network. The node's ranks then exit, and one
    #: second later the run treats the node as lost.
    #:
    #: With "auto", an elastic run waits only briefly, because it can continue without the node. The reference page on
    #: failures has the values. The wait always has a limit, because Ray itself gives up a silent node.
    unreachable: float | Literal["auto"] = "auto"
    #: A worker is considered failed if it sends no heartbeat for this long, although its node answers.
    unresponsive: float = 300.0
    #: A generation is considered hung, and fails, if all of its ranks are idle for this long. With "auto", raylaunch
    #: warns once the ranks have been idle for five times the longest pause between two steps, but for at least 60 s. It
    #: kills the ranks only if the hang is certain (for example, the ranks are in mismatched collectives), or when
    #: torch's own timeout has expired. None disables hang detection.
    hang: float | Literal["auto"] | None = "auto"
    #: How long a rank's non-daemon threads and `atexit` handlers may run after the training function has returned.
    exit: float = 3600.0
    #: How long a generation must have run before it may be replaced by a larger generation.
    min_generation_age: float = 10.0
    #: How long a rank waits for its peers in the process group that raylaunch creates, for example at a barrier. The
    #: default is Ray Train's. A group that the program creates, also with `new_group`, has its own `timeout` argument.
    collective: float = 1800.0

    def __post_init__(self) -> None:
        for timeout_field in fields(self):
            name = timeout_field.name
            value = getattr(self, name)
            if value not in _SPECIAL_TIMEOUTS.get(name, ()):
                python_advice, flag_advice = _TIMEOUT_ADVICE.get(name, ("", ""))
                check_seconds(
                    given(f"timeouts.{name}", value),
                    value,
                    may_be_zero=name in _MAY_BE_ZERO,
                    alternatives=wording(python_advice, flags=flag_advice),
                )
                object.__setattr__(self, name, float(value))


Timeouts.__init__ = with_argument_hints(Timeouts.__init__)  # type: ignore[method-assign]


@dataclass(frozen=True, kw_only=True)
class StopLimits:
    """How long ranks may take to save and exit, in seconds, given the timeouts and the driver's surroundings."""

    #: How long a stop waits for ranks that won't save. In a Ray job, that is never less than Ray would wait.
    exit_seconds: float
    #: How long a requested save may take.
    save_seconds: float
    #: How long a stop may last. This equals `save_seconds`, except in a test.
    longest_stop_seconds: float
    #: The time from the signal of `ray job stop` until Ray kills the driver, or None outside a Ray job.
    job_seconds: int | None

    @classmethod
    def resolve(cls, timeouts: Timeouts, *, job_seconds: int | None = None, awaits_save: bool = True) -> StopLimits:
        """Return the limits for `timeouts.save` and `timeouts.shutdown`."""
        exit_seconds = max(timeouts.shutdown, job_seconds or 0)
        save_seconds = max(timeouts.save, exit_seconds)
        return cls(
            exit_seconds=exit_seconds,
            save_seconds=save_seconds,
            longest_stop_seconds=save_seconds if awaits_save else exit_seconds,
            job_seconds=job_seconds,
        )


def silent_worker_seconds(timeouts: Timeouts) -> float:
    """Return the silence in seconds after which a ready spare is replaced, and the user is warned about a rank."""
    return min(SILENT_WORKER_SECONDS, timeouts.unresponsive / 2)


def longest_silence(outage_seconds: float) -> float:
    """Return for how many seconds an outage of the given length can silence a connection, with a margin.

    TCP doubles its pause after each lost packet. So when the outage ends, the next attempt may be as far away as the
    outage was long.
    """
    backoff_seconds = min(outage_seconds, MAX_RETRANSMISSION_SECONDS)
    return max(MIN_LEASE_SECONDS, outage_seconds + backoff_seconds + LEASE_RETRY_SECONDS)


def check_seconds(argument: str, value: Any, *, may_be_zero: bool = True, alternatives: str = "") -> None:
    """Raise `ConfigError` unless a value can be a timeout. `argument` is the setting as the user has written it."""
    is_number = isinstance(value, (int, float)) and not isinstance(value, bool)
    is_in_range = is_number and abs(value) <= LONGEST_TIMEOUT
    if not is_in_range:
        raise ConfigError(f"{argument}: must be a finite number of seconds, at most 1e8{alternatives}")

    if may_be_zero and value < 0:
        raise ConfigError(f"{argument}: must be at least 0")
    if not may_be_zero and value <= 0:
        raise ConfigError(f"{argument}: must be above 0{alternatives}")
