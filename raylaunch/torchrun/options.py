"""The options of `raylaunch run`: torchrun's, from torch 2.9 to 2.16, and Ray's. Imports only the standard library.

torch's own parser isn't used, because importing torch takes 1.5 s, and its help describes a rendezvous that raylaunch
doesn't have. A test compares these options with torch's. `names_in_torchrun` returns the options of the installed
torch.
"""

from __future__ import annotations

import importlib.util
import os
import re
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

#: The values of --numa-binding (torch 2.13's AffinityMode).
AFFINITY_MODES = ("node", "socket", "exclusive", "core-complex")


def comma_separated(text: str) -> list[str]:
    """Split a list as torch does: `,,` is a comma within an item."""
    return [item.replace("\0", ",") for item in text.replace(",,", "\0").split(",")]


class DefaultText(str):
    """A default that can be told from the same text given by the user."""

    __slots__ = ()


@dataclass(frozen=True)
class Option:
    """One option. Long names with hyphens also work with underscores."""

    names: tuple[str, ...]
    help: str
    default: Any = None
    #: Converts the text to a value; None for a flag.
    parse: Callable[[str], Any] | None = str
    choices: tuple[str, ...] | None = None
    metavar: str | None = None
    #: Whether the environment variable `PET_<NAME>` sets its default.
    in_environment: bool = True
    #: The value that a flag stores.
    const: bool = True
    #: Whether it may be given several times. Its value is a list.
    repeatable: bool = False
    #: The argparse attribute, if it isn't named after the option.
    stored_as: str = ""
    #: Whether its value goes unchanged into the field of `raylaunch.options.Options` that is named like `dest`. None
    #: leaves that field's default. An option that isn't passed on must be read in `plan.py`.
    passed_on: bool = False

    @property
    def name(self) -> str:
        """The long name: `--nproc-per-node`."""
        return next(name for name in self.names if name.startswith("--"))

    @property
    def dest(self) -> str:
        """The argparse attribute: `nproc_per_node`."""
        return self.stored_as or self.name[2:].replace("-", "_")

    @property
    def variable(self) -> str:
        """The environment variable that sets the default: `PET_NPROC_PER_NODE`."""
        return f"PET_{self.dest.upper()}"

    @property
    def all_names(self) -> tuple[str, ...]:
        """All names, including the aliases with underscores."""
        aliases = (f"--{name[2:].replace('-', '_')}" for name in self.names if "-" in name[2:])
        return (*self.names, *aliases)


def _flag(name: str, text: str, *short: str, in_environment: bool = True) -> Option:
    return Option((*short, name), text, False, None, in_environment=in_environment)


WORKERS = (
    Option(
        ("--nnodes",),
        "number of Ray nodes, or MIN:MAX for an elastic run",
        DefaultText("1:1"),
        metavar="N|MIN:MAX",
    ),
    Option(
        ("--nproc-per-node",),
        "workers on each node: a number, gpu, cpu, or auto (GPUs if the cluster has any, else CPUs)",
        DefaultText("1"),
        metavar="N|auto|gpu|cpu",
    ),
    Option(
        ("--max-restarts",),
        "number of restarts allowed; a new highest step that the program reports to raylaunch renews this budget;"
        " -1: any number",
        0,
        int,
        metavar="N",
    ),
    _flag("--standalone", "start a Ray cluster of one node on this machine, and stop it after the run"),
    Option(
        ("--rdzv-id",),
        "the run's id; launchers that are started on other nodes with the same id follow this run",
        "none",
        metavar="ID",
    ),
    Option(
        ("--rdzv-conf",),
        "KEY=VALUE,... with join_timeout (or timeout): seconds to wait for free resources; last_call_timeout:"
        " seconds to wait for more workers than the minimum",
        "",
        metavar="CONF",
    ),
    Option(
        ("--master-port",),
        "port of the process group's store on rank 0's node; default: a free port",
        None,
        int,
        metavar="PORT",
    ),
    Option(
        ("--shutdown-timeout",),
        "seconds from SIGTERM to SIGKILL when workers are stopped; default: TORCH_ELASTIC_SHUTDOWN_TIMEOUT, or 30",
        None,
        int,
        metavar="SECONDS",
    ),
    Option(
        ("--signals-to-handle",),
        "signals to the launcher that stop the run, and are passed on to the workers",
        "SIGTERM,SIGINT,SIGHUP,SIGQUIT",
        metavar="SIGNALS",
    ),
)

PROGRAM = (
    _flag("--module", "run the program as a Python module, like python -m", "-m"),
    _flag("--no-python", "run the program directly, without Python"),
    _flag("--run-path", "run the program with runpy.run_path; takes precedence over --no-python"),
    Option(
        ("--role",),
        "the workers' role: their ROLE_NAME, and the prefix of their lines on the console",
        "default",
        metavar="NAME",
    ),
    Option(
        ("--virtual-local-rank",),
        "each worker sees only its own GPU, and its LOCAL_RANK is 0",
        default=False,
        parse=None,
        passed_on=True,
    ),
    Option(
        ("--numa-binding",),
        "bind each worker to the CPUs near its GPU",
        None,
        choices=AFFINITY_MODES,
        in_environment=False,
    ),
)

LOGS = (
    Option(
        ("--log-dir",),
        "folder for the journal and the log files; default: Ray's session log folder",
        None,
        metavar="DIR",
    ),
    Option(
        ("-r", "--redirects"),
        "streams that are written only to files: 1 stdout, 2 stderr, 3 both; or LOCAL_RANK:STREAM,...",
        "0",
        metavar="STD",
    ),
    Option(
        ("-t", "--tee"),
        "streams that are written to files and to the console; values as for --redirects",
        "0",
        metavar="STD",
    ),
    Option(
        ("--log-line-prefix-template",),
        "prefix of each --tee line; may contain ${role_name}, ${rank}, ${local_rank} and ${hostname}",
        "",
        metavar="TEMPLATE",
    ),
    Option(("--local-ranks-filter",), "local ranks whose output the console shows: 0,1", "", metavar="RANKS"),
    Option(
        ("--duplicate-stdout-filters",),
        "copy stdout lines that contain one of these texts to filtered_stdout.log: A,B",
        [],
        comma_separated,
        metavar="TEXTS",
    ),
    Option(
        ("--duplicate-stderr-filters",),
        "copy stderr lines that contain one of these texts to filtered_stderr.log: A,B",
        [],
        comma_separated,
        metavar="TEXTS",
    ),
    Option(
        ("--logs-specs",),
        "name of a LogsSpecs class in the entry points torchrun.logs_specs",
        None,
        metavar="NAME",
        in_environment=False,
    ),
    Option(("--event-log-handler",), "name of a handler for torch's elastic events", "null", metavar="NAME"),
)

#: Accepted for compatibility with torchrun. The launcher logs which of them it ignores.
WITHOUT_EFFECT = (
    Option(("--rdzv-backend",), "c10d, static and ray mean the same here; etcd is refused", "static", metavar="NAME"),
    Option(("--rdzv-endpoint",), "the coordinator is found through Ray: see --address", "", metavar="HOST:PORT"),
    Option(("--node-rank",), "the coordinator assigns the ranks", 0, int, metavar="N"),
    Option(("--master-addr",), "always the address of rank 0's node", "127.0.0.1", metavar="HOST"),
    Option(("--local-addr",), "the address by which Ray knows the node is used", None, metavar="HOST"),
    Option(("--monitor-interval",), "failures are reported at once, without polling", 0.1, float, metavar="SECONDS"),
    Option(("--exit-barrier-timeout",), "a run always waits for all of its ranks", None, float, metavar="SECONDS"),
    Option(
        ("--start-method",),
        "workers are always forked from a clean process",
        "spawn",
        choices=("spawn", "fork", "forkserver"),
    ),
)

RAY = (
    Option(
        ("--address",),
        "the Ray cluster, as HOST:PORT; default: RAY_ADDRESS, or your own cluster on this machine",
        None,
    ),
    Option(
        ("--num-workers",),
        "number of workers, on any nodes; replaces --nnodes and --nproc-per-node",
        None,
        metavar="N|MIN:MAX",
    ),
    Option(
        ("--world-sizes",),
        "the only numbers of workers that an elastic run may have: it uses the largest that fits, and grows when a"
        " larger one fits; implies --nnodes or --num-workers",
        None,
        metavar="N,N,...",
    ),
    Option(("--use-gpu",), "reserve one GPU for each worker; default: if a node has enough GPUs", None, None),
    Option(
        ("--no-use-gpu",),
        "reserve no GPUs",
        None,
        None,
        const=False,
        stored_as="use_gpu",
        in_environment=False,
    ),
    Option(
        ("--resources-per-worker",),
        "resources that each worker reserves: CPU=4,GPU=1 or JSON; default: one CPU",
        None,
        metavar="AMOUNTS",
    ),
    Option(
        ("--placement-strategy",),
        "with --num-workers: Ray's strategy for placing the minimum number of workers",
        None,
        choices=("PACK", "SPREAD", "STRICT_PACK", "STRICT_SPREAD"),
        passed_on=True,
    ),
    Option(("--label-selector",), "use only nodes with these labels: LABEL=VALUE,... or JSON", None, metavar="LABELS"),
    Option(
        ("--topology-label",),
        "a node label, such as ray.io/gpu-domain: nodes with the same value get neighbouring ranks",
        None,
        metavar="LABEL",
        passed_on=True,
    ),
    Option(
        ("--exclude-node",),
        "a node that is never used: its id, address or hostname; may be given several times",
        [],
        comma_separated,
        metavar="NODE",
        repeatable=True,
    ),
    Option(
        ("--no-progress",),
        "end the run, with exit code 94, after N failed generations in a row without a new highest step; 0: never",
        5,
        int,
        metavar="N",
    ),
    Option(
        ("--health-check",),
        "a command that runs where a rank has failed; a node on which it fails is no longer used",
        None,
        metavar="COMMAND",
    ),
    Option(
        ("--hang-timeout",),
        "end a generation in which nothing has moved for this many seconds; auto: report it after 60 or more, and"
        " end it with proof or after torch's timeout; 0: no detection",
        "auto",
        metavar="SECONDS",
    ),
    Option(
        ("--start-timeout",),
        "seconds that a worker may take to start, with the script's leading imports; default: 300",
        None,
        metavar="SECONDS",
    ),
    Option(
        ("--runtime-env",), "Ray's runtime environment: JSON, or the path of a JSON or YAML file", None, metavar="ENV"
    ),
    Option(
        ("--env",),
        "variables to copy to all nodes although they describe this machine, such as PATH,LD_LIBRARY_PATH",
        (),
        comma_separated,
        metavar="NAMES",
    ),
    Option(
        ("--spares",),
        "number of warm processes in reserve on each node; auto: one per worker",
        "auto",
        metavar="N|auto",
    ),
    Option(("--preload",), "modules to import once per node, after the script's leading imports", "", metavar="A,B"),
    Option(("--no-preload",), "start a new interpreter for each worker, and import nothing early", False, None),
)

#: An option that only torch.distributed.launch has.
USE_ENV = _flag(
    "--use-env", "don't pass --local-rank=N to the script, which reads LOCAL_RANK instead", in_environment=False
)

GROUPS = {
    "workers": WORKERS,
    "program": PROGRAM,
    "logs": LOGS,
    "Ray": RAY,
    "accepted, but without effect on Ray": WITHOUT_EFFECT,
}
TORCH_OPTIONS = (*WORKERS, *PROGRAM, *LOGS, *WITHOUT_EFFECT)
OPTIONS = (*TORCH_OPTIONS, *RAY)


def names_in_torchrun() -> frozenset[str]:
    """Return the names of all options of the installed torchrun; empty if it isn't found.

    Reads torchrun's source, without importing torch.
    """
    torch = importlib.util.find_spec("torch")
    try:
        with open(os.path.join(os.path.dirname((torch and torch.origin) or ""), "distributed", "run.py")) as file:
            parser = file.read().partition("def get_args_parser(")[2]
    except OSError:
        return frozenset()
    calls = re.findall(r"""add_argument\(\s*((?:["']-[-\w]+["'],\s*)+)""", parser)
    return frozenset(re.findall(r"-[-\w]+", " ".join(calls)))
