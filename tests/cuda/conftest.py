"""The fixtures of the tests on simulated GPUs. `make test-cuda` runs them, with torch's CUDA build.

The tests of a pytest process share one cluster. Its first node is the driver's, and has no GPU.
The GPUs compute, unless a test uses `asynchronous_gpus`.
"""

from __future__ import annotations

import json

import pytest

from raylaunch.testing import LocalCluster
from tests.cuda.simulated_gpus import add_gpu_node, build, missing_tool
from tests.helpers.command_lines import PRELUDE, CommandLine
from tests.helpers.harness import Run, eventually, nothing_is_left, saves_spares

#: The nodes with GPUs, by name, and the machine's indices of their GPUs.
NODES = {"four": (0, 1, 2, 3), "three": (4, 5, 6), "two": (8, 9)}


@pytest.fixture(scope="session")
def _shared_cluster(libraries):
    with LocalCluster(nodes=1, cpus=0, fast_health_checks=False) as cluster:  # spinning ranks delay health checks
        yield cluster


@pytest.fixture(scope="module")
def cluster(_shared_cluster):
    """The cluster. Tests use it through `nodes`, `start` and `script`."""
    _shared_cluster.connect()
    yield _shared_cluster
    _shared_cluster._disconnect()  # The next module may have a cluster of its own.


@pytest.fixture(scope="session")
def libraries(tmp_path_factory):
    """The folder of the compiled simulation, for `gpu_environment`."""
    if problem := missing_tool():
        pytest.exit(problem, returncode=1)
    folder = tmp_path_factory.mktemp("gpus")
    build(folder)
    with pytest.MonkeyPatch.context() as patch:  # Ranks get the driver's import path.
        patch.setenv("PYTHONPATH", str(folder), prepend=":")
        patch.syspath_prepend(folder)
        yield folder


@pytest.fixture(scope="session")
def _gpu_nodes(_shared_cluster, libraries):
    return {name: add_gpu_node(_shared_cluster, libraries, name, gpus) for name, gpus in NODES.items()}


@pytest.fixture
def nodes(cluster, _gpu_nodes):
    """The `GpuNode`s by name. Afterwards they are repaired."""
    yield _gpu_nodes
    for node in _gpu_nodes.values():
        node.repair()


@pytest.fixture
def asynchronous_gpus(nodes):
    """Let the host run ahead of its GPU, and delay each copy until something waits for it.

    Kernels and collectives then compute nothing, so only values that are copied to a GPU are defined:
    `torch.tensor([1.5], device="cuda")`, but not `torch.ones`.
    """
    for node in nodes.values():
        node.inject("asynchronous", 1)


@pytest.fixture
def start(request, cluster, nodes, tmp_path):
    """Start `raylaunch.run` in the background, on the nodes named in `on`, with GPUs.

    A nightly test's runs have neither spares nor restarts, unless the test asks for them.
    """
    runs = []
    defaults = {"use_gpu": True, "log_dir": tmp_path / "runs"}
    if saves_spares(request):
        defaults.update(spares=0, max_restarts=0)

    def start(train_fn, *, on=("four",), **options):
        runs.append(Run(cluster, train_fn, {**defaults, "label_selector": _selector(on), **options}))
        return runs[-1]

    yield start
    if not all(run.done() for run in runs):  # the test has failed, and its ranks may spin forever
        cluster._disconnect()
        cluster.connect()
    eventually(lambda: all(run.done() for run in runs), "the runs are over")
    nothing_is_left(tmp_path / "runs")


@pytest.fixture
def script(request, cluster, nodes, tmp_path):
    """Start `raylaunch run OPTIONS train.py` on the nodes named in `on`. The script begins with `PRELUDE`."""
    lines = []
    spare_options = ["--spares=0"] if saves_spares(request) else []

    def start(options, text, *, on=("four",)):
        (tmp_path / "train.py").write_text(PRELUDE + text)
        line = ["--use-gpu", *spare_options, f"--log-dir={tmp_path / 'runs'}", *options.split()]
        lines.append(
            CommandLine(cluster, tmp_path, [*line, f"--label-selector={json.dumps(_selector(on))}", "train.py"])
        )
        return lines[-1]

    yield start
    for line in lines:
        line.end()
    nothing_is_left(tmp_path / "runs")


def _selector(names):
    return {"name": f"in({','.join(names)})"}
