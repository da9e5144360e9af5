"""Gives a function's ranks the driver's log levels, and shows the lines that the driver would show.

A child of `torch.multiprocessing.spawn` configures logging by running the top of the script again. A rank doesn't run
the script, and handlers can't be pickled. So the driver describes its configuration, and the rank imitates the driver's
handlers with one `_DriverHandler`.

That handler isn't in the `handlers` of any of the program's loggers, because `logging.basicConfig` does nothing if the
root logger has a handler. It is silent for records that one of the rank's own handlers shows.
"""

from __future__ import annotations

import contextlib
import logging
import os
import pickle
import sys
from collections.abc import Iterator

from raylaunch.core.protocol.driver_settings import LogOutput, LogSettings

#: Libraries that take their levels from a variable. If a rank has another value than the driver, the variable decides.
_LEVEL_VARIABLES = {
    "torch": "TORCH_LOGS",
    "transformers": "TRANSFORMERS_VERBOSITY",
    "datasets": "DATASETS_VERBOSITY",
    "diffusers": "DIFFUSERS_VERBOSITY",
    "huggingface_hub": "HF_HUB_VERBOSITY",
}
#: A user who lowers the levels of these packages wants to follow the driver, and not every rank.
_DRIVER_PACKAGES = ("ray", "raylaunch")


def current_log_settings() -> LogSettings:
    """Return the logging configuration of this process, which is the driver."""
    levels = {}
    custom_loggers = set()
    outputs = {}
    for name, logger in {**logging.root.manager.loggerDict, "": logging.root}.items():
        if not isinstance(logger, logging.Logger):  # This is a placeholder for a parent that doesn't exist yet.
            continue
        if name.partition(".")[0] in _DRIVER_PACKAGES and logger.level < logging.WARNING:
            continue
        default_level = logging.NOTSET if name else logging.WARNING
        is_configured_root = not name and bool(logger.handlers)
        if logger.level != default_level or is_configured_root:
            levels[str(name)] = int(logger.level)
        if name and type(logger) is not logging.Logger:
            custom_loggers.add(str(name))
        if logger.handlers or not logger.propagate:
            outputs[str(name)] = _output_of(logger)
    return LogSettings(
        levels=levels,
        custom_loggers=frozenset(custom_loggers),
        disabled_level=int(logging.root.manager.disable),
        outputs=outputs,
        variables={package: os.environ.get(variable) for package, variable in _LEVEL_VARIABLES.items()},
    )


def set_levels(settings: LogSettings) -> None:
    """Give the loggers of this process the driver's levels."""
    overridden = {
        package
        for package, variable in _LEVEL_VARIABLES.items()
        if os.environ.get(variable) != settings.variables[package]
    }
    for name, level in settings.levels.items():
        exists = isinstance(logging.root.manager.loggerDict.get(name), logging.Logger)
        if name in settings.custom_loggers and not exists:
            continue
        logger = logging.getLogger(name)
        # Each call of `setLevel` visits all loggers, and torch has hundreds.
        if logger.level != level and name.partition(".")[0] not in overridden:
            logger.setLevel(level)
    if settings.disabled_level:
        logging.disable(settings.disabled_level)


def install_handler(settings: LogSettings) -> None:
    """Show the records of this process as the driver's handlers would."""
    handler = _DriverHandler(settings.outputs)
    if "" in settings.outputs:
        # Python uses `lastResort` only if a record meets no handler at all, not even a library's `NullHandler`.
        # A handler above the root logger gets the same records as a handler of the root logger (ADR 22).
        above_root = logging.RootLogger(logging.NOTSET)
        above_root.addHandler(handler)
        logging.root.parent = above_root
    logging.lastResort = handler


class _DriverHandler(logging.Handler):
    """Writes a record to the rank's stderr or stdout, with the threshold and the format of the driver's handler."""

    def __init__(self, outputs: dict[str, LogOutput]) -> None:
        super().__init__()
        self._outputs = outputs
        self._formatters: dict[bytes, logging.Formatter] = {}

    def filter(self, record: logging.LogRecord) -> bool:
        """Return whether the driver would show a record that none of the rank's own handlers shows."""
        is_shown_by_rank = any(map(_is_console, _handlers_of(logging.getLogger(record.name))))
        return record.levelno >= self._output_for(record).level and not is_shown_by_rank

    def emit(self, record: logging.LogRecord) -> None:
        output = self._output_for(record)
        try:
            stream = sys.stdout if output.uses_stdout else sys.stderr
            stream.write(f"{self._format(record, output.formatter)}\n")
            stream.flush()
        except Exception:
            self.handleError(record)

    def _output_for(self, record: logging.LogRecord) -> LogOutput:
        name = record.name
        while name and name not in self._outputs:
            name = name.rpartition(".")[0]
        return self._outputs.get(name, LogOutput())

    def _format(self, record: logging.LogRecord, pickled: bytes | None) -> str:
        if pickled is not None:
            with contextlib.suppress(Exception):  # The format may need a field that only a filter of the driver adds.
                if pickled not in self._formatters:
                    self._formatters[pickled] = pickle.loads(pickled)  # noqa: S301 - by the run's driver
                return self._formatters[pickled].format(record)
        return self.format(record)


def _handlers_of(logger: logging.Logger | None) -> Iterator[logging.Handler]:
    """Yield the program's handlers that get the records of a logger, and that don't discard them."""
    while logger is not None:
        yield from (
            handler for handler in logger.handlers if not isinstance(handler, logging.NullHandler | _DriverHandler)
        )
        logger = logger.parent if logger.propagate else None


def _is_console(handler: logging.Handler) -> bool:
    """Return whether a handler may write to the console. Those of rich and tqdm do, without being stream handlers."""
    return not isinstance(handler, logging.FileHandler)


def _output_of(logger: logging.Logger) -> LogOutput:
    """Describe the most verbose console handler of a logger, or its most verbose file handler if it has only those."""
    handlers = list(_handlers_of(logger))
    if not handlers:
        return LogOutput()
    handler = min(handlers, key=lambda handler: (not _is_console(handler), handler.level))
    formatter = None
    if type(handler.formatter) is logging.Formatter:  # A subclass may need a module that only the driver has.
        with contextlib.suppress(Exception):
            formatter = pickle.dumps(handler.formatter)
    uses_stdout = getattr(handler, "stream", None) is sys.stdout
    return LogOutput(level=int(handler.level), formatter=formatter, uses_stdout=uses_stdout)
