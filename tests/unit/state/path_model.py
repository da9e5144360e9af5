"""A seeded model of several runs on one path, which drives the real `DirectoryManager`.

The *owner* is the job that the user wants: the first job, or its latest retry. An *intruder* is another experiment that
has the same path by mistake. A save has three phases, between which other jobs act, and a kill may hit any change.

The schedules of the family "core" have only events that a rule can get right. Each other family adds one harder event:

- "blind": a job that doesn't know that it is dying makes an ordinary save after its retry's first checkpoint.
- "handover": the owner is retried before it has had a chance to notice an intruder.
- "crowd": several intruders begin between two saves of the owner.
- "same_id": the intruders have the owner's run id.
"""

from __future__ import annotations

import random
from unittest import mock

from raylaunch.state._run.messages import Messages
from raylaunch.state._saving.candidates import CheckpointId
from raylaunch.state._saving.checkpoints import directories
from raylaunch.state._saving.checkpoints.checksums import CommitMarker, FileChecksums
from raylaunch.state._saving.checkpoints.root import DirectoryEntry

KINDS = {"leaves": "regular", "completes": "permanent"}


class Killed(BaseException):
    """Ends a job in the middle of a phase."""


class ViolationError(Exception):
    """A promise to the user is broken."""


class Bucket:
    """An object store. Its top level has files, which are bytes, and prefixes, which are dicts."""

    def __init__(self):
        self.top = {}
        self.changes_until_kill = None

    def _change(self):
        if self.changes_until_kill is not None:
            self.changes_until_kill -= 1
            if self.changes_until_kill < 0:
                raise Killed

    def _locate(self, path):
        folder, _, name = path.rpartition("/")
        return (self.top.get(folder, {}) if folder else self.top), name

    def entries(self, directory=""):
        items = self.top.get(directory, {}) if directory else self.top
        return [DirectoryEntry(name, isinstance(value, dict), is_link=False) for name, value in items.items()]

    def entries_below(self, prefix):
        return {name: self.entries(name) for name in self.top if name.startswith(prefix)}

    def has_contents(self, directory, file, data):
        return self.read(f"{directory}/{file.name}") == data

    def exists(self, path):
        folder, name = self._locate(path)
        return name in folder

    def read(self, path):
        if not self.exists(path):
            raise FileNotFoundError(path)
        folder, name = self._locate(path)
        return folder[name]

    def write(self, path, data):
        self._change()
        folder, _, name = path.rpartition("/")
        (self.top.setdefault(folder, {}) if folder else self.top)[name] = data

    write_atomically = write

    def make_directory(self, directory=""):
        """A prefix appears with its first file."""

    def remove_file(self, path):
        self._change()
        folder, name = self._locate(path)
        folder.pop(name, None)

    def remove_directory(self, directory, *, first=None, last=None):
        for name in sorted(self.top.get(directory, {}), key=lambda name: (name != first, name == last)):
            self.remove_file(f"{directory}/{name}")
        self.top.pop(directory, None)


def open_path(bucket, *, keep=1, run_tag="_00000000", path_tag="00000000", is_restart=False):
    return directories.DirectoryManager(
        bucket,
        keep=keep,
        run_tag=run_tag,
        path_tag=path_tag,
        is_restart=is_restart,
        own_runs=set(),
        messages=Messages(rank=0, client=None, is_muted=True),
        url=str,
        describe=str,
    )


class Job:
    """Calls the manager as `CheckpointStore` does. The weights are good until an intruder has trained them."""

    def __init__(self, world, *, run_tag, is_intruder=False):
        self.world = world
        self.run_tag = run_tag
        self.is_intruder = is_intruder
        self.keep = world.random.choice([1, 2, 3])
        self.speed = world.random.choice([1, 1, 4])
        self.is_alive = True
        self.is_stopping = False
        self.has_committed = False
        #: Whether the owner has had its chance to notice this job, whose next save must then be its last.
        self.must_end = False
        self.open(is_restart=False)

    def open(self, *, is_restart):
        self.manager = open_path(self.world.bucket, keep=self.keep, run_tag=self.run_tag, is_restart=is_restart)
        newest = max(self.manager.checkpoints(), default=None)
        self.manager.claim()
        self.step = newest.step if newest else 0
        self.weights = self.world.bucket.read(f"{newest.name}/weights") if newest else b"good"
        self.phase = "create"

    def act(self, sequel="trains"):
        """Carry out the next phase of a save. Return that phase, or "failed" or "ended"."""
        phase = self.phase
        self.phase = "create"
        return getattr(self, f"_{phase}")(sequel) or phase

    def _create(self, sequel):
        generator = self.world.random
        self.step += generator.randint(1, 3) * self.speed
        self.weights = b"bad" if self.is_intruder else self.weights
        self.kind = KINDS.get(sequel) or generator.choices(["regular", "requested", "permanent"], [6, 2, 1])[0]
        self.name = self.manager.new_name(self.step)
        self.manager.create(self.name, self.kind)
        self.world.bucket.write(f"{self.name}/weights", self.weights)
        self.phase = "commit"

    def _commit(self, _sequel):
        try:
            self.manager.commit(self.name, CommitMarker(self.step, {"weights": FileChecksums(1, [0])}))
        except FileNotFoundError:
            self.manager.discard(self.name)
            return "failed"
        self.phase = "prune"
        self.has_committed = True
        return None

    def _prune(self, sequel):
        counts = self.manager.prune(CheckpointId(self.step, self.name), "leaves" if self.is_stopping else sequel)
        self.is_alive = counts and sequel == "trains"
        if counts and not self.is_alive:
            self.manager.release()
        return None if counts else "ended"


class World:
    """One schedule. `run` raises the first violation."""

    def __init__(self, seed, family):
        self.random = random.Random(f"{family}{seed}")
        self.family = family
        self.bucket = Bucket()
        self.archive = {}
        self.milestones = set()
        self.intruders = []
        #: The owner's predecessor while it still saves, and what follows each of its remaining saves.
        self.dying = None
        self.last_sequels = []
        #: The owner must not resume before this step.
        self.saved_step = 0
        self.owner = Job(self, run_tag=self.new_tag())

    def new_tag(self):
        return "_00000001" if self.family == "same_id" else f"_{self.random.getrandbits(32):08x}"

    def act(self, job, sequel="trains"):
        must_end = job.must_end and job.phase == "prune"
        visible = [other for other in self.intruders if other.has_committed]
        result = job.act(sequel)
        if job is not self.owner:
            if must_end and result != "ended":
                raise ViolationError("an intruder doesn't end")
        elif result in ("ended", "failed"):
            raise ViolationError(f"the owner's save has {result}")
        elif result == "commit":
            self.saved_step = job.step
            self.milestones |= {job.name} if job.kind == "permanent" else set()
        elif result == "prune":
            for other in self.intruders if sequel == "completes" else visible:
                other.must_end = True
        return result

    def save(self, job, sequel="trains"):
        while job.is_alive and job.phase != "create":
            self.act(job)
        while job.is_alive and self.act(job, sequel) in ("create", "commit"):
            pass

    def kill(self, job):
        self.bucket.changes_until_kill = self.random.randint(0, 7)
        try:
            if self.random.random() < 0.5:
                self.act(job)
        except Killed:
            pass
        self.bucket.changes_until_kill = None

    def has_unnoticed_intruder(self):
        return any(not job.must_end and (job.is_alive or job.has_committed) for job in self.intruders)

    def check_resume(self):
        if self.owner.weights != b"good":
            raise ViolationError("the owner resumes from an intruder's weights")
        if self.owner.step < self.saved_step:
            raise ViolationError("the owner resumes before its last checkpoint")
        self.saved_step = self.owner.step

    def restart_owner(self):
        self.kill(self.owner)
        self.owner.open(is_restart=True)
        self.check_resume()

    def retry_owner(self):
        if self.dying or (self.has_unnoticed_intruder() and self.family != "handover"):
            return
        old = self.owner
        how = self.random.choice(["kill", "stop", "overlap", "overlap", "blind"])
        old.is_stopping = how in ("stop", "overlap")
        if how == "kill":
            self.kill(old)
        elif how == "stop":
            self.save(old, "leaves")
        else:
            self.last_sequels = ["trains"] * self.random.randint(how == "blind" or old.phase != "create", 2)
            self.last_sequels += ["leaves"] * (how == "overlap")
            self.dying = old
        self.owner = Job(self, run_tag=self.random.choice([old.run_tag, self.new_tag()]))
        self.check_resume()

    def let_predecessor_act(self):
        old = self.dying
        if not old.is_stopping and self.owner.has_committed and self.family != "blind":
            self.dying = None
            return
        if self.act(old, self.last_sequels[0]) not in ("create", "commit"):
            self.last_sequels.pop(0)
        if not self.last_sequels or not old.is_alive or self.random.random() < 0.05:
            self.dying = None

    def copy_files(self):
        top = self.bucket.top
        old_names = sorted(name for name in self.milestones & set(top) if int(name.split("-")[1]) < self.saved_step)
        how = self.random.choice(["archive", "fetch", "fetch", "foreign", "rename"])
        if how == "archive" and old_names:
            name = self.random.choice(old_names)
            self.archive[name] = top.pop(name)
        elif how == "rename" and old_names:
            top[f"best-{len(top)}"] = dict(top[self.random.choice(old_names)])
        elif how == "fetch":
            top.update(self.archive)
            self.archive = {}
        elif how == "foreign":
            self.copy_from_other_path()

    def copy_from_other_path(self):
        other = Bucket()
        for _ in range(self.random.randint(1, 4)):
            writer = open_path(other, run_tag="_0000000f", path_tag="0000000f")
            name = writer.new_name(0)
            writer.create(name, "permanent")
            other.write(f"{name}/weights", b"good")
            writer.commit(name, CommitMarker(0, {}))
        self.bucket.top[name] = other.top[name]
        self.milestones.add(name)

    def add_intruder(self):
        if not self.has_unnoticed_intruder() or self.family == "crowd":
            self.intruders.append(Job(self, run_tag=self.new_tag(), is_intruder=True))

    def end_intruder(self, job):
        how = self.random.choice(["dies", "restarts", "completes"])
        if how == "completes":
            self.save(job, "completes")
            return
        self.kill(job)
        job.is_alive = job.is_alive and how == "restarts"
        if job.is_alive and job.must_end:
            job.is_alive = not self.has_unnoticed_intruder() or self.family == "crowd"
        if job.is_alive:
            name = job.manager._run
            job.open(is_restart=True)
            if job.manager._run != name:  # The restart of a run that was set aside is a new intruder.
                job.must_end = job.has_committed = False

    def take_turn(self):
        live = [job for job in self.intruders if job.is_alive]
        weights = {
            lambda: self.act(self.owner): 10,
            self.restart_owner: 1,
            self.retry_owner: 1.5,
            self.add_intruder: 0.6,
            self.copy_files: 1.5,
            self.let_predecessor_act: 8 * bool(self.dying),
            lambda: self.act(self.random.choice(live)): 14 * bool(live),
            lambda: self.end_intruder(self.random.choice(live)): 0.7 * bool(live),
        }
        (event,) = self.random.choices(list(weights), list(weights.values()))
        event()

    def check_files(self):
        folders = [files for files in self.bucket.top.values() if isinstance(files, dict)]
        good = [files for files in folders if ".committed" in files and files.get("weights") == b"good"]
        if max((CommitMarker.decode(files[".committed"]).step for files in good), default=0) < self.saved_step:
            raise ViolationError("the checkpoint that the owner needs is deleted")

    def run(self):
        for _ in range(self.random.randint(10, 70)):
            self.take_turn()
            self.check_files()
        while self.dying:
            self.let_predecessor_act()
        self.owner.step += 100  # The total lies beyond the steps of the owner's predecessors.
        self.save(self.owner, "completes")
        for job in self.intruders:
            job.step += 200
            self.save(job)

        listed = open_path(self.bucket).checkpoints()
        if max(listed).name != self.owner.name:
            raise ViolationError("State.load doesn't return the owner's result")
        if self.milestones - set(self.archive) - {checkpoint.name for checkpoint in listed}:
            raise ViolationError("a permanent checkpoint is hidden or deleted")
        if not all(isinstance(entry, dict) for entry in self.bucket.top.values()):
            raise ViolationError("the path has an entry that isn't a checkpoint")


def find_violations(family, seeds):
    """Return the first violation of each schedule that has one, by seed."""
    violations = {}
    for seed in seeds:
        ids = random.Random(seed)
        with mock.patch.object(directories.secrets, "token_hex", lambda _size, ids=ids: f"{ids.getrandbits(32):08x}"):
            try:
                World(seed, family).run()
            except ViolationError as violation:
                violations[seed] = str(violation)
    return violations
