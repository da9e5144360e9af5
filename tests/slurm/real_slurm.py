"""A real Slurm on one machine: two nodes and a login node, each in a network namespace of its own (tests/hosts)."""

from __future__ import annotations

import contextlib
import os
import stat
import subprocess
import uuid
from pathlib import Path

from tests.helpers.harness import eventually
from tests.helpers.several_hosts import Hosts

NODES = (1, 2)
LOGIN = 3
NVIDIA_MAJOR_NUMBER = 195
#: With the freezer of cgroups v1, `proctrack/cgroup` works without systemd.
FREEZER = Path("/sys/fs/cgroup/freezer")

#: A job in the partition `urgent` preempts and requeues the jobs in `normal`.
CONFIGURATION = """
ClusterName=test
SlurmctldHost=h3
SlurmUser=root
AuthInfo=socket=/tmp/munge.socket,cred_expire=5
StateSaveLocation={folder}/state
SlurmdSpoolDir=/tmp/slurmd
SlurmctldPidFile=/tmp/slurmctld.pid
SlurmdPidFile=/tmp/slurmd.pid
SlurmctldLogFile={folder}/slurmctld.log
SlurmdLogFile={folder}/slurmd-%n.log
ProctrackType=proctrack/{tracker}
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU_Memory
DefMemPerCPU=1000
PreemptType=preempt/partition_prio
PreemptMode=REQUEUE
SchedulerParameters=sched_interval=1,batch_sched_delay=0
SlurmdParameters=config_overrides
MailProg=/bin/true
SlurmdTimeout=20
ReturnToService=2
GresTypes=gpu
NodeName=h[1-2] CPUs=8 RealMemory=16000 Gres=gpu:4
PartitionName=normal Nodes=ALL Default=YES State=UP PriorityTier=1
PartitionName=urgent Nodes=ALL State=UP PriorityTier=2
"""


class Slurm:
    """A running Slurm with the process tracker `cgroup` or `linuxproc`. `folder` is shared, and is the user's home."""

    def __init__(self, folder: Path, tracker: str) -> None:
        self.folder = folder
        self.hosts = Hosts(LOGIN, folder)
        self._tracker = tracker
        self._freezer = FREEZER / f"slurm-test-{uuid.uuid4().hex[:8]}"
        self._environment = {"SLURM_CONF": str(folder / "slurm.conf"), "HOME": str(folder), "XDG_STATE_HOME": ""}

    def start(self) -> None:
        """Start the daemons, and wait until both nodes accept jobs."""
        folder = self.folder
        (folder / "state").mkdir()
        (folder / "cgroup/freezer").mkdir(parents=True)
        (folder / "slurm.conf").write_text(CONFIGURATION.format(folder=folder, tracker=self._tracker))
        (folder / "cgroup.conf").write_text(f"CgroupPlugin=cgroup/v1\nCgroupMountpoint={folder}/cgroup\n")
        (folder / "gres.conf").write_text(f"Name=gpu File={folder}/nvidia[0-3]\n")
        for index in range(4):
            os.mknod(folder / f"nvidia{index}", stat.S_IFCHR, os.makedev(NVIDIA_MAJOR_NUMBER, index))
        subprocess.run(["mungekey", "--create", f"--keyfile={folder}/munge.key"], check=True)

        for host in (LOGIN, *NODES):
            self.hosts.add_default_route(host)
            if self._tracker == "cgroup":
                own_freezer = self._freezer / f"h{host}"
                own_freezer.mkdir(parents=True)
                self.run("mount", "--bind", own_freezer, folder / "cgroup/freezer", host=host)
            self.start_daemons(host)
        self.run("srun", "--quiet", "--nodes=2", "true")

    def start_daemons(self, host: int) -> None:
        """Start a host's daemons, as after a boot."""
        munge_files = ("--pid-file=/tmp/munge.pid", "--log-file=/tmp/munge.log", "--seed-file=/tmp/munge.seed")
        munge_options = (f"--key-file={self.folder}/munge.key", "--socket=/tmp/munge.socket", *munge_files)
        self.run("munged", "--force", *munge_options, host=host)
        self.run("slurmctld" if host == LOGIN else "slurmd", host=host)

    def kill_on_bad_exit(self) -> None:
        """Make `srun` end a step when any task fails, as some sites do. Each `srun` reads the configuration."""
        with (self.folder / "slurm.conf").open("a") as file:
            file.write("KillOnBadExit=1\n")

    def stop(self) -> None:
        """End all processes, and remove the cgroups."""
        self.hosts.down()
        for directory, _, _ in os.walk(self._freezer, topdown=False):
            with contextlib.suppress(OSError):
                os.rmdir(directory)

    def run(self, *command: object, host: int = LOGIN) -> str:
        """Run a command that must succeed, and return its output."""
        # `Hosts` disables tokens, unlike a user's shell.
        return self.hosts.run(host, ["env", "--unset=RAY_AUTH_MODE", *map(str, command)], **self._environment)

    def raylaunch(self, *arguments: str, host: int) -> str:
        """Run a subcommand."""
        return self.run("raylaunch", *arguments, host=host)

    def submit(self, script: str, *options: str, cpus: int | None = 2) -> Job:
        """Submit a job's script, for two nodes."""
        path = self.folder / f"{uuid.uuid4().hex[:8]}.sh"
        path.write_text(script)
        output = path.with_suffix(".out")
        size = ("--nodes=2", "--ntasks-per-node=1", *([f"--cpus-per-task={cpus}"] if cpus else []))
        job_id = self.run("sbatch", "--parsable", *size, f"--chdir={self.folder}", f"--output={output}", *options, path)
        return Job(self, job_id.strip(), output)


class Job:
    """A submitted job."""

    def __init__(self, slurm: Slurm, job_id: str, output: Path) -> None:
        self.id = job_id
        self._slurm = slurm
        self._output = output

    def output(self) -> str:
        """Return the job's output so far."""
        return self._output.read_text() if self._output.exists() else ""

    def field(self, name: str) -> str:
        """Return a field of `scontrol show job`, such as JobState."""
        words = self._slurm.run("scontrol", "show", "job", self.id).split()
        return next(word.partition("=")[2] for word in words if word.startswith(f"{name}="))

    def wait_for(self, condition, what: str) -> None:
        """Wait for a condition, and show the job's output if the condition doesn't come true."""
        try:
            eventually(condition, what, seconds=180)
        except AssertionError as error:
            raise AssertionError(f"{error}\n{self.output()}") from None

    def wait_for_end(self) -> tuple[str, str]:
        """Wait until the job has left the queue, and return its state and its exit code."""
        self.wait_for(lambda: self.field("JobState") not in ("PENDING", "RUNNING", "COMPLETING"), "the job's end")
        return self.field("JobState"), self.field("ExitCode")
