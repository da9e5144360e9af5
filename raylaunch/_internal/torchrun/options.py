"""The command-line options of `raylaunch run`, as tables from which `parser.py` builds the parser.

The tables contain the options of torchrun from torch 2.9 to 2.16, and additional options for Ray. A test compares them
with torch's parser. That parser isn't used directly, because importing torch is slow, and because its help
describes rendezvous backends that raylaunch doesn't use.
"""

from __future__ import annotations

import importlib.util
import os
import re
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from raylaunch._internal.options.shared_options import AFFINITY_MODES, SPOT_CLOUDS

#: torchrun's default for --signals-to-handle.
DEFAULT_STOP_SIGNALS = "SIGTERM,SIGINT,SIGHUP,SIGQUIT"


def comma_separated(text: str) -> list[str]:
    """Split a comma-separated list. As in torchrun, a doubled comma stands for a literal comma within an item."""
    placeholder = "\0"
    items = text.replace(",,", placeholder).split(",")
    return [item.replace(placeholder, ",") for item in items]


class DefaultText(str):
    """A string whose type shows that it is a default, and wasn't passed by the user."""

    __slots__ = ()


class DefaultNumber(int):
    """An integer whose type shows that it is a default, and wasn't passed by the user."""

    __slots__ = ()


@dataclass(frozen=True)
class Option:
    """The definition of one command-line option. As in torchrun, a long name can also be spelt with underscores."""

    names: tuple[str, ...]
    help: str
    default: Any = None
    #: The function that converts the option's text to a value, or None if the option is a flag without a value.
    parse: Callable[[str], Any] | None = str
    choices: tuple[str, ...] | None = None
    metavar: str | None = None
    #: Whether the environment variable `PET_<NAME>` can override the default, as in torchrun.
    in_environment: bool = True
    #: The value that a flag stores.
    const: bool = True
    #: Whether the option may be given several times. The values are collected in a list.
    repeatable: bool = False
    #: The attribute in which argparse stores the value, or None to derive the attribute from the option's name.
    stored_as: str | None = None
    #: Whether the parsed value is copied to the field of `Options` with the same name. A value of
    #: None isn't copied, so that the field keeps its default. `plan.py` must handle all other options explicitly.
    passed_on: bool = False

    @property
    def name(self) -> str:
        """The long name of the option, such as `--nproc-per-node`."""
        return next(name for name in self.names if name.startswith("--"))

    @property
    def dest(self) -> str:
        """The attribute in which argparse stores the value, such as `nproc_per_node`."""
        return self.stored_as or self.name[2:].replace("-", "_")

    @property
    def variable(self) -> str:
        """The environment variable that overrides the default, such as `PET_NPROC_PER_NODE`."""
        return f"PET_{self.dest.upper()}"

    @property
    def all_names(self) -> tuple[str, ...]:
        """All names, including the aliases with underscores."""
        long_names = [name.removeprefix("--") for name in self.names if name.startswith("--")]
        aliases = ["--" + name.replace("-", "_") for name in long_names if "-" in name]
        return (*self.names, *aliases)


WORKERS = (
    Option(
        ("--nnodes",),
        help="number of Ray nodes, or MIN:MAX for an elastic run",
        default=DefaultText("1:1"),
        metavar="N|MIN:MAX",
    ),
    Option(
        ("--nproc-per-node",),
        help="number of workers on each node. 'gpu' and 'cpu' start as many workers as a node's GPUs or CPUs allow."
        " 'auto' counts the GPUs, or else the other accelerators, or else the CPUs. 'xpu' and 'npu' are accepted too",
        default=DefaultText("1"),
        metavar="N|auto|gpu|cpu",
    ),
    Option(
        ("--max-restarts",),
        help="maximum number of restarts, or -1 for no limit (default: 0). If the program reports its steps to"
        " raylaunch, the count is reset whenever training passes its highest step so far",
        default=0,
        parse=int,
        metavar="N",
    ),
    Option(
        ("--standalone",),
        help="start a temporary Ray cluster on this host. In a Ray job, use one node of the job's cluster instead",
        default=False,
        parse=None,
    ),
    Option(
        ("--rdzv-id",),
        help="id of the run. If several launchers use the same id, the first starts the run and the others wait for"
        " its result",
        default="none",
        metavar="ID",
    ),
    Option(
        ("--rdzv-conf",),
        help="rendezvous settings, as comma-separated KEY=VALUE pairs. join_timeout (or timeout) is the number of"
        " seconds to wait for resources. last_call_timeout is the number of seconds to wait for additional"
        " workers once the minimum number is ready",
        default="",
        metavar="CONF",
    ),
    Option(
        ("--master-port",),
        help="port of the process group's store on the node of rank 0 (default: a free port)",
        parse=int,
        metavar="PORT",
    ),
    Option(
        ("--shutdown-timeout",),
        help="seconds between SIGTERM and SIGKILL when workers are stopped (default: TORCH_ELASTIC_SHUTDOWN_TIMEOUT,"
        " or 30). A save by State or between_steps has --save-timeout instead",
        parse=int,
        metavar="SECONDS",
    ),
    Option(
        ("--signals-to-handle",),
        help="comma-separated signals on which the launcher stops the run. The signal is forwarded to the workers",
        default=DEFAULT_STOP_SIGNALS,
        metavar="SIGNALS",
    ),
)

PROGRAM = (
    Option(
        ("-m", "--module"),
        help="run the program as a Python module, like python -m",
        default=False,
        parse=None,
    ),
    Option(
        ("--no-python",),
        help="run the program directly, without Python",
        default=False,
        parse=None,
    ),
    Option(
        ("--run-path",),
        help="run the program with runpy.run_path; takes precedence over --no-python",
        default=False,
        parse=None,
    ),
    Option(
        ("--role",),
        help="name of the workers' role, which is used for ROLE_NAME and in the prefix of console lines",
        default="default",
        metavar="NAME",
    ),
    Option(
        ("--virtual-local-rank",),
        help="show each worker only its own GPU, and set LOCAL_RANK to 0",
        default=False,
        parse=None,
        passed_on=True,
    ),
    Option(
        ("--numa-binding",),
        help="bind each worker to the CPUs near its GPU",
        choices=AFFINITY_MODES,
        in_environment=False,
        passed_on=True,
    ),
)

LOGS = (
    Option(
        ("--log-dir",),
        help="directory for the journal and the log files (default: RAYLAUNCH_LOG_DIR, or Ray's log directory)",
        metavar="DIR",
    ),
    Option(
        ("-r", "--redirects"),
        help="output streams to write to log files instead of the console (1 for stdout, 2 for stderr, 3 for both)."
        " Use LOCAL_RANK:STREAM,... to choose for each local rank",
        default="0",
        metavar="STD",
    ),
    Option(
        ("-t", "--tee"),
        help="output streams to write to both log files and the console, in the same format as --redirects",
        default="0",
        metavar="STD",
    ),
    Option(
        ("--log-line-prefix-template",),
        help="prefix of each --tee line; may contain ${role_name}, ${rank}, ${local_rank} and ${hostname}",
        default="",
        metavar="TEMPLATE",
    ),
    Option(
        ("--local-ranks-filter",),
        help="show only the output of these local ranks on the console, such as 0,1",
        default="",
        metavar="RANKS",
    ),
    Option(
        ("--duplicate-stdout-filters",),
        help="copy stdout lines that contain any of these comma-separated strings to filtered_stdout.log",
        default=[],
        parse=comma_separated,
        metavar="TEXTS",
    ),
    Option(
        ("--duplicate-stderr-filters",),
        help="copy stderr lines that contain any of these comma-separated strings to filtered_stderr.log",
        default=[],
        parse=comma_separated,
        metavar="TEXTS",
    ),
    Option(
        ("--logs-specs",),
        help="name of a LogsSpecs class that is registered in the entry point group torchrun.logs_specs",
        metavar="NAME",
        in_environment=False,
    ),
    Option(
        ("--event-log-handler",),
        help="name of a handler for torch's elastic events",
        default="null",
        metavar="NAME",
    ),
)

#: Launchers without a Ray cluster form their own cluster with these options. On an existing cluster, the launcher logs
#: that it ignores them, unless they give MASTER_ADDR.
MEETING = (
    Option(
        ("--rdzv-endpoint",),
        help="address at which the launchers of all nodes meet. The launcher on that host becomes Ray's head (default"
        " under srun: the first node, with a port that is derived from the job's id)",
        default="",
        metavar="HOST:PORT",
    ),
    Option(
        ("--master-addr",),
        help="with --master-port (default: 29500), another way to give the endpoint. The ranks of a script get this"
        " address as MASTER_ADDR while rank 0 is on that host",
        default=DefaultText("127.0.0.1"),
        metavar="HOST",
    ),
    Option(
        ("--node-rank",),
        help="position of this node in the order of the ranks. Node 0 becomes Ray's head. The c10d backend ignores"
        " this option",
        default=DefaultNumber(0),
        parse=int,
        metavar="N",
    ),
    Option(
        ("--local-addr",),
        help="address of this node in the cluster (default: its address in the endpoint's network)",
        metavar="HOST",
    ),
)

#: These options are accepted only for compatibility with torchrun. If they are set, the launcher logs that it ignores
#: them.
WITHOUT_EFFECT = (
    Option(
        ("--rdzv-backend",),
        help="c10d, static and ray are equivalent, because raylaunch performs the rendezvous. etcd is rejected",
        default="static",
        metavar="NAME",
    ),
    Option(
        ("--monitor-interval",),
        help="ignored, because failures are detected without polling",
        default=0.1,
        parse=float,
        metavar="SECONDS",
    ),
    Option(
        ("--exit-barrier-timeout",),
        help="ignored, because a run always waits for all of its ranks",
        parse=float,
        metavar="SECONDS",
    ),
    Option(
        ("--start-method",),
        help="ignored, because workers are forked from a clean process",
        default="spawn",
        choices=("spawn", "fork", "forkserver"),
    ),
)

RAY = (
    Option(
        ("--address",),
        help="address of the Ray cluster, as HOST:PORT (default: RAY_ADDRESS, or a cluster that you have started on"
        " this host)",
    ),
    Option(
        ("--num-workers",),
        help="total number of workers, which may be placed on any nodes. Use this instead of --nnodes and"
        " --nproc-per-node",
        metavar="N|MIN:MAX",
    ),
    Option(
        ("--world-sizes",),
        help="restrict an elastic run to these numbers of workers. The run uses the largest size that fits the"
        " cluster, and grows when a larger size fits. --nnodes and --num-workers can then be omitted",
        metavar="N,N,...",
    ),
    Option(
        ("--use-gpu",),
        help="reserve one GPU for each worker. By default, GPUs are used if the cluster has any",
        parse=None,
    ),
    Option(
        ("--no-use-gpu",),
        help="don't reserve GPUs, even if the cluster has them",
        parse=None,
        const=False,
        stored_as="use_gpu",
        in_environment=False,
    ),
    Option(
        ("--resources-per-worker",),
        help="Ray resources to reserve for each worker, as CPU=4,GPU=1 or as JSON (default: one CPU)",
        metavar="AMOUNTS",
    ),
    Option(
        ("--label-selector",),
        help="use only nodes that have these Ray labels, given as LABEL=VALUE,... or as JSON",
        metavar="LABELS",
    ),
    Option(
        ("--topology-label",),
        help="assign neighboring ranks to nodes that have the same value for this label, such as ray.io/gpu-domain",
        metavar="LABEL",
        passed_on=True,
    ),
    Option(
        ("--exclude-node",),
        help="id, address or hostname of a node that must not be used (can be repeated)",
        default=[],
        parse=comma_separated,
        metavar="NODE",
        repeatable=True,
    ),
    Option(
        ("--spot",),
        help="watch this cloud's preemption notices, and drain a node when it receives a notice",
        choices=SPOT_CLOUDS,
        passed_on=True,
    ),
    Option(
        ("--health-check",),
        help="command line to run on a node before its first rank, and after a rank has failed there. If the check"
        " fails or hangs, the node is excluded from the run",
        metavar="COMMAND",
    ),
    Option(
        ("--hang-timeout",),
        help="treat the ranks as failed if all of them are idle for this many seconds. The default, 'auto', warns"
        " after at least 60 s, and kills the ranks only if the hang is proven or torch's timeout has expired. 0"
        " disables hang detection",
        default="auto",
        metavar="SECONDS",
    ),
    Option(
        ("--start-timeout",),
        help="seconds that a worker may take to start, including the imports at the top of the script (default: 300)",
        metavar="SECONDS",
    ),
    Option(
        ("--save-timeout",),
        help="seconds that a stop or a planned change waits for State or between_steps to save (default: 600)",
        default="600",
        metavar="SECONDS",
    ),
    Option(
        ("--unreachable-timeout",),
        help="seconds to wait for a node that is cut off. The default, 'auto', means 50, or 9 for an elastic run."
        " Without restarts, it means 300, or 50 on an existing Ray cluster",
        default="auto",
        metavar="SECONDS",
    ),
    Option(
        ("--runtime-env",),
        help="Ray runtime environment, as JSON or as the path of a JSON or YAML file",
        metavar="ENV",
    ),
    Option(
        ("--resume-trainer",),
        help="save and resume the Trainer of Hugging Face Transformers automatically, without a change to the script",
        default=False,
        parse=None,
    ),
    Option(
        ("--apply-edits",),
        help="let a restart use the program's code and configuration as they are by then. By default, the run keeps"
        " each of these files as it has first read the file",
        default=False,
        parse=None,
        passed_on=True,
    ),
    Option(
        ("--spares",),
        help="number of processes to start in advance on each node, for fast restarts. The default, 'auto', starts"
        " one spare for each rank, unless --max-restarts is 0",
        default="auto",
        metavar="N|auto",
    ),
    Option(
        ("--preload",),
        help="further packages that may be imported in advance, in the script's own order",
        default="",
        metavar="A,B",
    ),
    Option(
        ("--no-preload",),
        help="start a new interpreter for each worker, and don't import any modules in advance",
        default=False,
        parse=None,
    ),
)

#: An option that only torch.distributed.launch has.
USE_ENV = Option(
    ("--use-env",),
    help="don't pass --local-rank=N to the script. The script must read LOCAL_RANK instead",
    default=False,
    parse=None,
    in_environment=False,
)

#: The sections of the --help text, by title.
GROUPS = {
    "workers": WORKERS,
    "program": PROGRAM,
    "logs": LOGS,
    "nodes without a Ray cluster": MEETING,
    "Ray": RAY,
    "accepted, but without effect on Ray": WITHOUT_EFFECT,
}
TORCH_OPTIONS = (*WORKERS, *PROGRAM, *LOGS, *MEETING, *WITHOUT_EFFECT)
OPTIONS = (*TORCH_OPTIONS, *RAY)


def names_in_torchrun() -> frozenset[str]:
    """Return the option names of the installed torchrun, or an empty set if its source code can't be found.

    The names are extracted from the source code, which avoids the slow import of torch.
    """
    torch_spec = importlib.util.find_spec("torch")
    if torch_spec is None or torch_spec.origin is None:
        return frozenset()
    path = os.path.join(os.path.dirname(torch_spec.origin), "distributed", "run.py")
    try:
        with open(path) as file:
            source = file.read()
    except OSError:
        return frozenset()

    # The names are the leading string arguments of each `add_argument` call.
    _, _, parser_source = source.partition("def get_args_parser(")
    name_lists = re.findall(r"""add_argument\(\s*((?:["']-[-\w]+["'],\s*)+)""", parser_source)
    return frozenset(re.findall(r"-[-\w]+", " ".join(name_lists)))
