"""Checks the function of a pair `(dataset, function)`, so that a mistake doesn't wait for a resume to show itself.

A resumed epoch calls the function with only the untrained rows. That is right if the function adds lazy steps, and if
these steps keep the id of each row. The driver checks the first condition before the run. The splitter checks the
second, because only a rank knows the name of the id column.
"""

from __future__ import annotations

from collections import Counter
from typing import Any, NoReturn

from raylaunch._internal.failures.errors import ConfigError
from raylaunch._internal.options.splits import CustomSplit

#: The number of rows that are read for the check of the ids. The function gets half of them.
SAMPLE_ROWS = 32
_READS_ROWS = (
    "reads the rows, as materialize, count, schema and a preprocessor's fit do. It may only add lazy steps, because a"
    " resume gives it only the untrained rows. Make such calls before the run"
)


def check_function(name: str, source: CustomSplit) -> None:
    """Raise a `ConfigError` unless the function returns a dataset without reading any rows."""
    if source.transform is None:
        return
    subject = f"datasets[{name!r}]: the function of the pair"
    try:
        result = source.transform(source.dataset.map_batches(_refuse_reading, batch_size=None, num_cpus=0))
    except Exception as error:
        # Ray Data wraps the error of a task in its own types, but keeps the text.
        if _READS_ROWS in str(error):
            raise ConfigError(f"{subject} {_READS_ROWS}") from error
        raise ConfigError(
            f"{subject} was called with the dataset, and raised {error!r}. For a function of a batch, pass"
            " lambda rows: rows.map_batches(function)"
        ) from error

    from ray.data import Dataset

    if not isinstance(result, Dataset):
        raise ConfigError(f"{subject} must return a ray.data.Dataset, but has returned a {type(result).__name__}")


def _refuse_reading(_rows: Any) -> NoReturn:
    raise ConfigError(f"the function {_READS_ROWS}")


def find_id_problem(source: CustomSplit, id_column: str) -> str:
    """Pass a few rows through the function, and describe how it fails to keep their ids, or return an empty text."""
    if source.transform is None:
        return ""
    first_rows = source.dataset.limit(SAMPLE_ROWS)
    sample = first_rows.map_batches(_every_second_row, batch_format="pyarrow", batch_size=SAMPLE_ROWS, num_cpus=0)
    sample = sample.materialize()
    rows = sample.take_all()
    if any(id_column not in row for row in rows):
        return f"the pair's dataset has only the columns {list(rows[0])}"

    results = source.transform(sample).take(SAMPLE_ROWS)
    if any(id_column not in row for row in results):
        return f"the pair's function drops this column, and returns only {list(results[0])}"
    # A filter may drop rows. The ids are compared as text, because their type hasn't been checked yet.
    new_ids = Counter(str(row[id_column]) for row in results) - Counter(str(row[id_column]) for row in rows)
    return f"the pair's function changes or repeats ids, such as {next(iter(new_ids))} in its result" if new_ids else ""


def _every_second_row(table: Any) -> Any:
    """Leave gaps between the ids, so that rows which are numbered again can't get their old ids."""
    return table.filter([index % 2 == 1 for index in range(len(table))])
