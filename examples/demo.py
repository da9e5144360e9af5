"""`make demo`: a training run on a local Ray cluster loses a rank, loses a node and gains a node.

To write your own program, copy the training function in training_template.py. This file is only the harness: it
starts the cluster, causes the failures, shows the progress and checks the result. It exits with code 1 if a check
fails.

Two of raylaunch's terms appear below. A generation is the lifetime of one process group, so each restart begins a new
generation. A spare is an idle worker process that is ready to become a rank of the next generation.
"""

from __future__ import annotations

import contextlib
import itertools
import logging
import os
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import TYPE_CHECKING, Any, TextIO

import torch
import torch.distributed as dist
import training_template
from torch.optim.optimizer import register_optimizer_step_post_hook
from torch.utils.data import TensorDataset

import raylaunch

if TYPE_CHECKING:
    from raylaunch.testing import LocalCluster

STEPS = 400
#: The steps at which the events of the scenario are due. On a busy machine, the events happen later.
KILL_RANK_AT = 120
KILL_NODE_AT = 230
ADD_NODE_AT = 250
GROWN_AT = 340

#: The pause after each step, in seconds. Without a pause, this small network would be trained before the first failure.
PAUSE = 0.07
#: While an event is overdue, the pause after each step is this number of seconds divided by the number of remaining
#: steps. This keeps training from finishing before the scenario does, even on a very busy machine.
SLOWDOWN_SECONDS = 100.0
#: The timeout of each wait, in seconds. It expires only if the demo is stuck.
TIMEOUT = 300.0
#: How far the final weights may differ from the weights of a run without failures. A change of the world size causes
#: rounding differences of about 1e-7, whereas a single wrong batch changes the weights by about 1e-3.
TOLERANCE = 2e-5

RAY_SETTINGS = {
    # If the demo fails, the cluster shuts down while the run is active. The run must not connect to another cluster.
    "RAY_ENABLE_AUTO_CONNECT": "0",
    # Ray's health checks fail immediately for a killed node, so frequent checks detect the loss quickly. Their timeout
    # keeps its default, so a node that is merely busy isn't declared dead.
    "RAY_health_check_period_ms": "300",
}


def main() -> int:
    """Run the demo, and return its exit code."""
    directory = Path(tempfile.mkdtemp(prefix="raylaunch-demo-"))
    log = directory / "demo.log"
    os.environ.update(RAY_SETTINGS)
    with output_redirected_to(log) as terminal:
        from raylaunch.testing import LocalCluster  # Ray reads its settings and sys.stderr when it is imported.

        screen = Screen(terminal)
        screen.print("A training run loses a rank, loses a node and gains a node. It never writes a checkpoint.")
        screen.print(f"The training function is in {os.path.relpath(training_template.__file__)}. The log is {log}.\n")
        data = training_template.load()

        screen.narrate("Starting a Ray cluster of two nodes on this machine.")
        with LocalCluster(nodes=2, cpus=1, fast_health_checks=False) as cluster:
            training = Training(cluster, data, directory, screen)
            screen.narrate("Starting two ranks, one on each node.")
            training.wait_for("the first step", lambda: True, due_at=0)

            screen.narrate("They train. For comparison, this process trains the same model alone.")
            with ThreadPoolExecutor() as background:
                reference = background.submit(train_undisturbed, data)
                training.wait_for("the training for comparison", reference.done, due_at=KILL_RANK_AT)
            result = run_scenario(cluster, training, screen)

        checks = check_claims(result, training.reports, reference.result())
        screen.print("")
        for passed, claim in checks:
            screen.print(f"  {'ok' if passed else 'FAILED':6}  {claim}")

        html_report = directory / "report.html"
        command = [sys.executable, "-m", "raylaunch", "report", result.journal, "--output", str(html_report)]
        if subprocess.run(command, check=False).returncode != 0:
            raise RuntimeError(f"the report could not be written; see {log}")
        screen.print(f"\nThe report shows the loss, with the failures marked on its curve:\n{html_report}")
    return 0 if all(passed for passed, _ in checks) else 1


def run_scenario(cluster: LocalCluster, training: Training, screen: Screen) -> raylaunch.RunResult:
    """Kill a rank, kill a node and add a node. Return the result of the run."""
    training.wait_for("two ranks and their spares", training.has_two_spares, due_at=KILL_RANK_AT)

    generation = training.generation
    screen.narrate("Killing rank 1 with SIGKILL.", highlight=True)
    cluster.kill_worker(training.run, rank=1)
    step = training.wait_for_restart(after=generation, world_size=2)
    screen.narrate(f"Two spare processes took over, and continued from memory at step {step}.")
    training.wait_for("new spares", training.has_two_spares, due_at=KILL_NODE_AT)

    generation = training.generation
    screen.narrate("Killing the second node, with all of its processes.", highlight=True)
    cluster.kill_node(cluster.nodes[1])
    step = training.wait_for_restart(after=generation, world_size=1)
    screen.narrate(f"The first node continued alone at step {step}, with the same global batch.")
    training.wait_for("steps of one rank", lambda: training.step >= step + 10, due_at=ADD_NODE_AT)

    generation = training.generation
    screen.narrate("Adding a new node. The training goes on while its worker starts.", highlight=True)
    cluster.add_node()
    step = training.wait_for_restart(after=generation, world_size=2)
    screen.narrate(f"The run grew back to two ranks at step {step}.")
    return training.finish()


# -- the checks ------------------------------------------------------------------------------------------------------


def check_claims(
    result: raylaunch.RunResult, reports: list[raylaunch.Report], reference: dict[str, Any]
) -> list[tuple[bool, str]]:
    """Return each claim of the demo, and whether it holds."""
    steps_by_generation: dict[int, set[int | None]] = {}
    for report in reports:
        steps_by_generation.setdefault(report.generation, set()).add(report.step)
    generations = [steps for _, steps in sorted(steps_by_generation.items())]
    trained_steps = set().union(*generations)

    # On a busy machine, the run may start with one rank and then grow. Only the last three changes of generation belong
    # to the scenario.
    repeated = [len(before & after) for before, after in itertools.pairwise(generations)]
    repeated_for_rank, repeated_for_node, repeated_for_growth = repeated[-3:]

    differences = []
    for rank_result in result:
        for name, expected in reference["weights"].items():
            differences.append((rank_result["weights"][name] - expected).abs().max())
    difference = torch.stack(differences).max().item()
    accuracy = result[0]["accuracy"]
    recovery_times = " and ".join(f"{recovery.total_seconds:.1f} s" for recovery in result.recoveries)
    # The surviving rank may have reported its loss for the step that a failure has interrupted. That step was never
    # finished, so the run and its report don't count it as repeated.
    repeated_finished_steps = " and ".join(str(recovery.repeated_steps) for recovery in result.recoveries)

    return [
        (
            [recovery.world_size for recovery in result.recoveries] == [2, 1] and result.world_size == 2,
            f"The run recovered from 2 failures, in {recovery_times}, and ended with 2 ranks.",
        ),
        (trained_steps == set(range(STEPS)), f"All {STEPS} steps were trained."),
        (
            repeated_for_rank <= 1 and repeated_for_node <= 1,
            f"Each failure cost at most one step. Of the finished steps, {repeated_finished_steps} were repeated.",
        ),
        (
            repeated_for_growth == 0 and result.restart_count == 2,
            "Growing repeated no step, and didn't count as a restart.",
        ),
        (
            difference < TOLERANCE,
            f"The weights equal those of the undisturbed training, up to rounding ({difference:.0e}).",
        ),
        (accuracy >= 0.9, f"The model has learned: it recognizes {accuracy:.1%} of the test images."),
    ]


def train_undisturbed(data: tuple[TensorDataset, TensorDataset]) -> dict[str, Any]:
    """Compute the reference result by running the training function in this process, as the only rank."""
    torch.set_num_threads(1)
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        return training_template.train(*data, steps=STEPS)
    finally:
        dist.destroy_process_group()


# -- the run ---------------------------------------------------------------------------------------------------------


def train_slowly(data: tuple[TensorDataset, TensorDataset], pause_file: Path) -> dict[str, Any]:
    """Run the training function in a rank. After each step, sleep for the number of seconds in `pause_file`."""
    register_optimizer_step_post_hook(lambda *_: time.sleep(float(pause_file.read_text())))
    return training_template.train(*data, steps=STEPS, overhead="every_step")


class Pace:
    """Controls the speed of training through a file that tells the ranks how long to pause after each step."""

    def __init__(self, file: Path) -> None:
        self.file = file
        self._lock = threading.Lock()
        self._step = 0
        self.plan(slow_from=KILL_RANK_AT)

    def plan(self, *, slow_from: int, pause: float = PAUSE) -> None:
        """Make the ranks pause for `pause` seconds per step, and slow them down once they reach step `slow_from`."""
        with self._lock:
            self._slow_from = slow_from
            self._pause = pause
            self._write()

    def set_step(self, step: int) -> None:
        """Adjust the pause to the step that the training has reached."""
        with self._lock:
            self._step = step
            self._write()

    def _write(self) -> None:
        is_overdue = self._step >= self._slow_from
        seconds = SLOWDOWN_SECONDS / (STEPS - self._step) if is_overdue else self._pause
        temporary_file = self.file.with_suffix(".new")
        temporary_file.write_text(str(seconds))
        temporary_file.replace(self.file)  # The ranks never read a half-written file.


class Training:
    """Starts the run in the background, and shows its progress while the demo waits for it."""

    def __init__(
        self, cluster: LocalCluster, data: tuple[TensorDataset, TensorDataset], directory: Path, screen: Screen
    ) -> None:
        self.reports: list[raylaunch.Report] = []
        #: The newest generation that has finished a step, and its last step.
        self.generation = 0
        self.step = -1
        self._cluster = cluster
        self._screen = screen
        self._pace = Pace(directory / "pause")
        self._reports_shown = 0
        self._first_steps: dict[int, int] = {}
        self.run = cluster.start_run(
            train_slowly,
            args=(data, self._pace.file),
            num_workers=(1, 2),
            on_report=self._on_report,
            # DDP imports torch._dynamo. New workers import it in advance, so that it doesn't delay the other ranks.
            preload=("training_template", "torch._dynamo"),
            timeouts=raylaunch.Timeouts(last_call=30, min_generation_age=1),
            run_id="demo",
            log_dir=directory,
        )

    def has_two_spares(self) -> bool:
        """Return whether two ranks are training and each has a spare, which makes the next recovery fast."""
        status = self._cluster.status(self.run)
        return status.generation == self.generation and status.world_size == 2 and status.ready_spares == 2

    def wait_for(self, description: str, condition: Callable[[], bool], *, due_at: int) -> None:
        """Wait until the training has reached the step `due_at` and the condition holds."""
        self._pace.plan(slow_from=due_at)
        self._wait(description, lambda: self.step >= due_at and condition())
        self._pace.plan(slow_from=GROWN_AT)

    def wait_for_restart(self, *, after: int, world_size: int) -> int:
        """Wait until a generation later than `after` trains with this world size, and return its first step."""

        def has_restarted() -> bool:
            return self.generation > after and self._cluster.status(self.run).world_size == world_size

        self._wait(f"a restart with a world size of {world_size}", has_restarted)
        return self._first_steps[self.generation]

    def finish(self) -> raylaunch.RunResult:
        """Let the remaining steps run at full speed, and return the result."""
        self._pace.plan(slow_from=STEPS, pause=0.0)
        self._wait("the end of the training", self.run.done)
        self._show_progress()
        return self.run.result()

    def _on_report(self, report: raylaunch.Report) -> None:
        # This method runs in the run's thread, so it adjusts the pause even while the main thread starts a node or
        # kills a node.
        self.reports.append(report)
        self._pace.set_step(report.step or 0)

    def _wait(self, description: str, condition: Callable[[], bool]) -> None:
        def poll() -> bool:
            self._show_progress()
            return condition()

        self.run.wait_until(poll, description, timeout=TIMEOUT)

    def _show_progress(self) -> None:
        for report in self.reports[self._reports_shown :]:
            self._reports_shown += 1
            assert report.step is not None, "State's loop gives each report a step"
            is_newest = (report.generation, report.step) > (self.generation, self.step)
            if is_newest and "loss" in report.metrics:
                self.generation = report.generation
                self.step = report.step
                self._first_steps.setdefault(report.generation, report.step)
                self._screen.show_progress(report.step + 1, report.metrics["loss"])


# -- the output ------------------------------------------------------------------------------------------------------


class Screen:
    """Prints the narration and a progress bar, which is redrawn in a terminal and printed every 100 steps elsewhere."""

    BAR_WIDTH = 30

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream
        self._is_terminal = stream.isatty() and os.environ.get("TERM") != "dumb"
        self._started_at = time.monotonic()
        self._logged_steps = 0

    def print(self, text: str) -> None:
        """Print a line. In a terminal, the line overwrites the progress bar, which the next step redraws."""
        erase_line = "\r\x1b[K" if self._is_terminal else ""
        print(erase_line + text, file=self._stream, flush=True)

    def narrate(self, sentence: str, *, highlight: bool = False) -> None:
        """Print a sentence, preceded by the time since the start of the demo."""
        if highlight and self._is_terminal:
            sentence = f"\x1b[1m{sentence}\x1b[0m"
        self.print(f"{self._elapsed_time()}  {sentence}")

    def show_progress(self, finished_steps: int, loss: float) -> None:
        """Show how many steps are finished."""
        bar = "#" * (self.BAR_WIDTH * finished_steps // STEPS)
        line = f"{self._elapsed_time()}    [{bar:.<{self.BAR_WIDTH}}] step {finished_steps}/{STEPS}, loss {loss:.3f}"
        if self._is_terminal and finished_steps < STEPS:
            print(f"\r{line}\x1b[K", end="", file=self._stream, flush=True)
        elif finished_steps % 100 == 0 and finished_steps > self._logged_steps:
            self._logged_steps = finished_steps
            self.print(line)

    def _elapsed_time(self) -> str:
        return f"{time.monotonic() - self._started_at:4.0f} s"


@contextlib.contextmanager
def output_redirected_to(path: Path) -> Iterator[TextIO]:
    """Send the messages of Ray and raylaunch to a file, and yield the original stdout.

    Ray 2.60 prints messages about killed workers and nodes from threads in the driver, even with `log_to_driver=False`.
    """
    terminal = sys.stdout
    # The file is never closed, because Ray's log handler keeps writing to it.
    file = path.open("w", encoding="utf-8", buffering=1)
    logging.basicConfig(stream=file, format="%(asctime)s %(message)s")
    logging.getLogger("raylaunch").setLevel(logging.INFO)
    try:
        with contextlib.redirect_stdout(file), contextlib.redirect_stderr(file):
            yield terminal
    except Exception:
        # CI doesn't keep the log file, so print its end.
        print(f"\nThe demo failed. The end of {path}:\n{path.read_text(encoding='utf-8')[-4000:]}", file=sys.stderr)
        raise


if __name__ == "__main__":
    sys.exit(main())
