"""Copies the driver's logging configuration to the ranks, so that logging in train_fn behaves as in the driver.

A child of `torch.multiprocessing.spawn` configures logging by running the top of the script again. A rank doesn't run
the script, and handlers can't be pickled. So the driver describes its configuration, and the rank imitates the driver's
handlers with one `_DriverHandler`.

That handler isn't attached to any of the program's loggers, because `logging.basicConfig` in train_fn would do nothing
if the root logger already had a handler. To avoid duplicates, it skips records that the rank's own handlers print.
"""

from __future__ import annotations

import contextlib
import logging
import os
import pickle
import sys
from collections.abc import Iterator

from raylaunch._internal.core.protocol.config import LogOutput, LogSettings

#: Libraries that read their log level from an environment variable. If the variable differs between a rank and the
#: driver, the rank keeps the level from its own variable.
_LEVEL_VARIABLES = {
    "torch": "TORCH_LOGS",
    "transformers": "TRANSFORMERS_VERBOSITY",
    "datasets": "DATASETS_VERBOSITY",
    "diffusers": "DIFFUSERS_VERBOSITY",
    "huggingface_hub": "HF_HUB_VERBOSITY",
}
#: Log levels below WARNING aren't copied for these packages. A user who enables their debug output wants it from the
#: driver, not from every rank.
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
            outputs[str(name)] = _describe_output(logger)
    return LogSettings(
        levels=levels,
        custom_loggers=frozenset(custom_loggers),
        disabled_level=int(logging.root.manager.disable),
        outputs=outputs,
        variables={package: os.environ.get(variable) for package, variable in _LEVEL_VARIABLES.items()},
    )


def set_levels(settings: LogSettings) -> None:
    overridden_packages = {
        package
        for package, variable in _LEVEL_VARIABLES.items()
        if os.environ.get(variable) != settings.variables[package]
    }
    for name, level in settings.levels.items():
        exists = isinstance(logging.root.manager.loggerDict.get(name), logging.Logger)
        # Creating the logger here would give it the standard class, instead of the subclass that its library uses.
        if name in settings.custom_loggers and not exists:
            continue
        logger = logging.getLogger(name)
        # Each call of `setLevel` visits all loggers, and torch has hundreds.
        if logger.level != level and name.partition(".")[0] not in overridden_packages:
            logger.setLevel(level)
    if settings.disabled_level:
        logging.disable(settings.disabled_level)


def install_handler(settings: LogSettings) -> None:
    """Install a handler that prints this process's log records as the driver's handlers would."""
    handler = _DriverHandler(settings.outputs)
    driver_has_root_handler = "" in settings.outputs
    if driver_has_root_handler:
        # `lastResort` isn't enough, because Python skips it if a record reaches any handler, even a `NullHandler`.
        # A handler on a parent of the root logger receives the same records as a root handler (ADR 22).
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
        """Accept a record if the driver would print it, unless one of the rank's own handlers already prints it."""
        is_shown_by_rank = any(map(_is_console, _effective_handlers(logging.getLogger(record.name))))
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
        """Return the driver's output settings for the record's logger, or for its nearest configured ancestor."""
        name = record.name
        while name and name not in self._outputs:
            name = name.rpartition(".")[0]
        return self._outputs.get(name, LogOutput())

    def _format(self, record: logging.LogRecord, pickled_formatter: bytes | None) -> str:
        if pickled_formatter is not None:
            with contextlib.suppress(Exception):  # The format may use a field that only a filter in the driver adds.
                if pickled_formatter not in self._formatters:
                    formatter = pickle.loads(pickled_formatter)  # noqa: S301 - the data comes from the driver
                    self._formatters[pickled_formatter] = formatter
                return self._formatters[pickled_formatter].format(record)
        return self.format(record)


def _effective_handlers(logger: logging.Logger | None) -> Iterator[logging.Handler]:
    """Yield the program's handlers that receive the records of a logger, except for `NullHandler` instances."""
    while logger is not None:
        for handler in logger.handlers:
            if not isinstance(handler, logging.NullHandler | _DriverHandler):
                yield handler
        logger = logger.parent if logger.propagate else None


def _is_console(handler: logging.Handler) -> bool:
    """Return whether a handler may write to the console."""
    # A check for `StreamHandler` would miss the console handlers of rich and tqdm.
    return not isinstance(handler, logging.FileHandler)


def _describe_output(logger: logging.Logger) -> LogOutput:
    """Describe a logger's most verbose console handler, or else its most verbose file handler."""
    handlers = list(_effective_handlers(logger))
    if not handlers:
        return LogOutput()
    handler = min(handlers, key=lambda handler: (not _is_console(handler), handler.level))
    formatter = None
    if type(handler.formatter) is logging.Formatter:  # A subclass may need a module that only the driver has.
        with contextlib.suppress(Exception):  # A custom formatter may raise anything. The ranks then use the default.
            formatter = pickle.dumps(handler.formatter)
    uses_stdout = getattr(handler, "stream", None) is sys.stdout
    return LogOutput(level=int(handler.level), formatter=formatter, uses_stdout=uses_stdout)
