"""Decides which differences between the runs of `check_resume` are mistakes, and raises `AssertionError` for them.

A difference alone doesn't show its cause. So each verdict may ask for one more run, which has only the harmless part of
the disturbance: new processes, or other random numbers. What differs in that run too isn't blamed on the failure.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Mapping
from dataclasses import replace

from raylaunch.state._entries import tree
from raylaunch.testing._resume.comparison import Comparison, Difference, Run
from raylaunch.testing._resume.recording import SAMPLES_KEY, TOTAL_KEY, StepBoundary

#: Another world size adds the gradients in another order, so the weights get this multiple of the tolerances.
RESIZE_TOLERANCE_FACTOR = 100
#: The scale is measured over this many steps. One step would be noisy, and later steps begin from other weights.
SCALE_STEPS = 3
#: A message names at most this many results.
_SHOWN_NAMES = 8

_INEXACT_ADVICE = "If the program can't be exact, pass exact=False, which checks only what is restored."
_NOT_REPEATABLE = (
    "Two runs without a failure already differ, so the effect of a failure can't be checked. Seed the random generators"
    f" before the model is built, and use deterministic algorithms or a larger tolerance. {_INEXACT_ADVICE}"
)
_USUAL_CAUSES = """The usual causes are:
- A variable that the loop updates, such as the best loss, a prefetched batch or a hidden state, isn't in the State.
- An object that changes during training, such as a moving average or a random generator, isn't in the State.
- The data doesn't come from state.loader, a wrapper prefetches from it, or enumerate or islice counts its batches.
- A state_dict omits something, such as a non-persistent buffer. Add that as an entry.
- The loop changes a module's mode or a data set only once. Set the value in every epoch.
- A DataLoader with persistent workers draws a seed at its first use. Give it generator=torch.Generator().
- The code above the loop over the loader derives a variable from an entry. That code runs again after a resume.
- DDP with three or more ranks rounds differently after a restart. This needs a larger tolerance.
The guide "Test distributed code" lists rarer causes, with their remedies."""


def judge_failure(comparison: Comparison, resumed: Run, *, step: int, repeat: Callable[[], Run]) -> None:
    """Require that a run with a failure has the same entries and results. `repeat` starts an undisturbed run."""
    difference = _describe_first(comparison, resumed)
    results = comparison.of_results(resumed)
    if not difference and not results:
        return

    repeated = repeat()
    repeated_difference = _describe_first(comparison, repeated)
    if repeated_difference:
        raise AssertionError(f"{_NOT_REPEATABLE} The first difference: {repeated_difference}")
    # A duration or a temporary path differs in every run.
    unrepeatable = comparison.of_results(repeated)
    results = {key: name for key, name in results.items() if key not in unrepeatable}
    if difference or results:
        findings = " ".join(filter(None, [difference, _describe_results(results)]))
        raise AssertionError(f"A failure after {step} steps has changed the training: {findings} {_USUAL_CAUSES}")


def judge_restoration(comparison: Comparison, continued: Run, *, event: str) -> None:
    """Require that a run begins with the entries and the position with which the comparison's reference has ended."""
    end = max(comparison.reference[0].entries)
    # A restart also passes the ends of earlier States, whose entries the later steps may have changed.
    start = min((point for point in continued[0].entries if point.state_index == end.state_index), default=end)
    if start.step != end.step:
        raise AssertionError(f"{event} hasn't restored the training: it continues after {start.step} steps.")
    # With a lower total, the restart may skip its loop, and begin at the boundary of the complete training.
    ends = [replace(rank, entries={start: rank.entries[end]}) for rank in comparison.reference]
    difference = next(replace(comparison, reference=ends).of_entries(continued), None)
    if difference is not None:
        raise AssertionError(f"{event} hasn't restored the training: {_describe(difference)}")


def judge_constants(comparison: Comparison, *, stopped: Run, resized: Run, event: str) -> None:
    """Require that the restore doesn't replace a value that follows the world size, such as `args.batch_size`."""
    for key, _, _, expected, actual in comparison.of_constants(stopped, resized):
        raise AssertionError(
            f"{event} has replaced {key}, which the program has set to {expected!r}, with the saved {actual!r}. Keep"
            " the program's arguments, and whatever follows the world size, out of the entries. If the saved value"
            " should win, add its name to ignore_entries=[...]."
        )


def judge_resize(
    comparison: Comparison, resized: Run, *, boundary: StepBoundary, event: str, reseed: Callable[[], Run]
) -> None:
    """Require that a resized run trains like the reference. `reseed` starts a run with other random numbers."""
    prefix = f"{event} has changed the training:"
    size_ratio = len(resized) / len(comparison.reference)
    # Only rank 0 has a counterpart, because its buffers and plain values replace those of the others.
    comparison = replace(comparison, reference=comparison.reference[:1])
    for difference in comparison.of_entries(resized):
        is_rate = ".param_groups." in difference.key and difference.key.endswith(".lr")
        if is_rate or difference.key in (TOTAL_KEY, SAMPLES_KEY):
            raise AssertionError(f"{prefix} {_describe(difference)} {_INEXACT_ADVICE}")
    if other_end := _describe_other_end(comparison.reference, resized):
        raise AssertionError(f"{prefix} {other_end} {_INEXACT_ADVICE}")

    scale = _gradient_ratio(comparison.reference, resized, after=boundary)
    # A wrong scale is the ratio of the sizes, or its inverse. Half of that leaves room for other random numbers.
    if scale is not None and abs(math.log(scale)) > abs(math.log(size_ratio)) / 2:
        raise AssertionError(
            f"{prefix} the gradient has a wrong scale, {scale:.2f} times that of the undisturbed run. Make the loss a"
            " mean over the samples, don't multiply or divide it by the world size, and weight micro-batches as"
            f" loader.steps() says. If the gradient is merely that noisy, use a larger batch. {_INEXACT_ADVICE}"
        )

    factor = RESIZE_TOLERANCE_FACTOR
    lenient_comparison = replace(comparison, rtol=comparison.rtol * factor, atol=comparison.atol * factor)
    differences = list(lenient_comparison.of_entries(resized))
    if not differences:
        return
    # This run has the old size, so it needs no leniency, within which a small tensor could stay by chance.
    random_keys = {difference.key for difference in comparison.of_entries(reseed())}
    for difference in differences:
        if difference.key not in random_keys:
            raise AssertionError(
                f"{prefix} {_describe(difference)} Other random numbers don't explain this. The usual causes are data"
                " that doesn't come from state.loader, batches without the weights of loader.steps(), a value that"
                " covers only this rank's samples, BatchNorm, and rounding, which needs a larger rtol or atol."
                f" {_INEXACT_ADVICE}"
            )
    finding = f"{differences[0].key} differs, as it does with other random numbers, which the ranks draw at a new size."
    if scale is None:
        raise AssertionError(f"{prefix} {finding} No optimizer has shown the gradient's scale. {_INEXACT_ADVICE}")
    logging.getLogger("raylaunch").warning(
        "check_resume: %s keeps the total, the rates, the samples and the gradient's scale. %s", event, finding
    )


def _gradient_ratio(reference: Run, resized: Run, *, after: StepBoundary) -> float | None:
    """Return how many times as large the first gradients of the resized run are, or None if there are none."""
    norms = [reference[0].gradient_norms, resized[0].gradient_norms]
    boundaries = sorted(boundary for boundary in norms[0] if boundary > after and norms[0][boundary])[:SCALE_STEPS]
    expected, actual = (sum(sum(run.get(boundary, ())) for boundary in boundaries) for run in norms)
    return actual / expected if 0 < expected < math.inf and 0 < actual < math.inf else None


def _describe_first(comparison: Comparison, run: Run) -> str:
    difference = next(comparison.of_entries(run), None)
    return _describe_other_end(comparison.reference, run) if difference is None else _describe(difference)


def _describe_other_end(reference: Run, run: Run) -> str:
    expected = max(reference[0].entries)
    actual = max(run[0].entries, default=expected)
    return "" if actual == expected else f"the loop ends after {actual.step} steps, not {expected.step}."


def _describe(difference: Difference) -> str:
    key, rank, step, expected, actual = difference
    if key == TOTAL_KEY:
        return f"the loop's total is {actual}, not {expected}. Keep it independent of the world size and of the step."
    if key == SAMPLES_KEY:
        return (
            f"after {step} steps, the loaders are at the epochs and samples {actual}, not {expected}. Keep"
            " global_batch_size, and the number of batches that a step takes, the same."
        )
    values = (
        f" It is {actual:g}, not {expected:g}." if isinstance(actual, float) and isinstance(expected, float) else ""
    )
    return (
        f"{key} differs on rank {rank} after {step} steps.{values} If this value is meant to differ, as an elapsed time"
        " is, add its name to ignore_entries=[...]."
    )


def _describe_results(names_by_key: Mapping[str, str]) -> str:
    names: list[str] = []
    for key, source in names_by_key.items():
        name = key if source == "return" else source  # One part of a returned value may be meant to differ.
        if len(names) < _SHOWN_NAMES and not tree.belongs_to(name, names):
            names.append(name)
    descriptions = {
        "return": "The return value differs in {name}.",
        "export": "The tensors of the exported file {rest} differ.",
        "object": "An object of the class {rest} is in no entry, and differs at the end of the loop.",
    }
    sentences = [descriptions[name.partition(".")[0]].format(name=name, rest=name.partition(".")[2]) for name in names]
    advice = f"If that is meant, as for a log of this process's steps, pass ignore_entries={names}."
    return " ".join([*sentences, advice]) if names else ""
