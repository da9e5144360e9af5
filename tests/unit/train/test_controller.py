"""The controller of `raylaunch.train`, as a plain object with real storage: the list of checkpoints and its faults."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

pytestmark = [pytest.mark.frameworks, pytest.mark.matrix, pytest.mark.filterwarnings("ignore::DeprecationWarning")]


def text_of(checkpoint):
    return Path(checkpoint.path, "weights").read_text()


class Ranks:
    """Plays the two ranks of each generation."""

    def __init__(self, root, *callbacks, **retention):
        from ray.train import CheckpointConfig, RunConfig

        from raylaunch.train import TorchTrainer, _ray_train_private
        from raylaunch.train._controller import Controller

        config = RunConfig(name="run", storage_path=str(root), callbacks=list(callbacks))
        context = TorchTrainer(print, run_config=config).train_run_context
        self.directory = root / "run"
        self.controller = Controller(
            _ray_train_private.create_storage(config), CheckpointConfig(**retention), context, max_preemptions=-1
        )
        self.generation = 0
        self.calls = 0

    def call_as(self, rank, name, value=None, *, generation=None):
        from raylaunch.train._controller import Caller

        generation = generation or self.generation
        caller = Caller(generation=generation, restart_count=generation - 1, rank=rank, world_size=2)
        return self.controller.call(caller, self.calls, name, value)

    async def call(self, name, first=None, second=None):
        self.calls += 1
        result, _ = await asyncio.gather(self.call_as(0, name, first), self.call_as(1, name, second))
        return result

    async def restart(self):
        """Begin a generation, and return the text of the checkpoint from which it resumes."""
        from raylaunch.train._controller import Arrival

        self.generation += 1
        arrival = Arrival(node_id="node", restart_count=self.generation - 1)
        _, checkpoint = await self.call("begin", arrival, arrival)
        return checkpoint and text_of(checkpoint)

    async def upload(self, text, name=None):
        """Upload a checkpoint as rank 0, and return that rank's value for the commit."""
        from raylaunch.train._controller import RankReport, Upload
        from raylaunch.train._preemption import RankNotice

        intent = Upload(directory=name or "", has_checkpoint=True, is_async=False)
        value = (intent, RankNotice())
        upload, _ = await self.call("report", value, value)
        directory = upload.directory
        (self.directory / directory).mkdir(exist_ok=True)
        (self.directory / directory / "weights").write_text(text)
        return RankReport(metrics={"text": text}, directory=directory)

    async def report(self, text, name=None):
        report = await self.upload(text, name)
        await self.call("commit", report, report._replace(directory=None))

    def stored(self):
        """Return the texts of the checkpoints that Ray Train finds in storage."""
        from ray.train import Result

        checkpoints = Result.from_path(self.directory).best_checkpoints
        return [text_of(checkpoint) for checkpoint, _ in checkpoints]


@pytest.mark.parametrize("name", [None, "latest", "latest/"])
def test_an_interrupted_upload_leaves_the_last_checkpoint_even_under_the_same_name(tmp_path, name):
    async def main():
        ranks = Ranks(tmp_path, num_to_keep=1)
        await ranks.restart()
        await ranks.report("first", name)
        await ranks.upload("torn", name)
        assert await ranks.restart() == "first"
        await ranks.report("second", name)
        assert await ranks.restart() == "second"
        assert ranks.stored() == ["second"]

    asyncio.run(main())


def test_an_upload_does_not_overwrite_an_earlier_upload_that_is_not_listed_yet(tmp_path):
    async def main():
        ranks = Ranks(tmp_path)
        await ranks.restart()
        first = await ranks.upload("first", "latest")
        await ranks.upload("torn", "latest")
        await ranks.call("commit", first, first)
        assert await ranks.restart() == "first"

    asyncio.run(main())


def test_an_error_while_a_name_is_overwritten_leaves_a_complete_checkpoint(tmp_path):
    async def main():
        ranks = Ranks(tmp_path, num_to_keep=1)
        await ranks.restart()
        await ranks.report("first", "latest")
        old_file = ranks.directory / "latest" / "weights"
        old_file.unlink()
        old_file.symlink_to("/dev/full")
        with pytest.raises(OSError, match="No space"):
            await ranks.report("second", "latest")
        assert await ranks.restart() == "second"
        assert ranks.stored() == ["second"]

    asyncio.run(main())


def test_after_a_death_the_callbacks_get_an_error_and_may_fail_themselves(tmp_path):
    from ray.train import ControllerError, UserCallback

    class Failing(UserCallback):
        def after_exception(self, run_context, worker_exceptions):
            raise KeyError(f"ranks {sorted(worker_exceptions)}")

    async def main():
        ranks = Ranks(tmp_path, Failing())
        await ranks.restart()
        with pytest.raises(ControllerError, match=r"ranks \[0, 1\]"):
            await ranks.restart()
        with pytest.raises(ControllerError, match=r"ranks \[1\]"):
            await Ranks(tmp_path, Failing()).controller.fail(1, {1: OSError()})

    asyncio.run(main())


def test_a_failed_upload_of_one_rank_drops_only_that_report(tmp_path):
    async def main():
        ranks = Ranks(tmp_path)
        await ranks.restart()
        await ranks.call("commit", await ranks.upload("incomplete"), None)
        await ranks.report("complete")
        assert ranks.stored() == ["complete"]

    asyncio.run(main())


def test_a_replaced_generation_changes_nothing(tmp_path):
    async def main():
        ranks = Ranks(tmp_path, num_to_keep=1)
        await ranks.restart()
        await ranks.report("first")
        late_report = await ranks.upload("late")
        await ranks.restart()
        late_calls = asyncio.gather(*(ranks.call_as(rank, "commit", late_report, generation=1) for rank in (0, 1)))
        assert await ranks.restart() == "first"
        assert ranks.stored() == ["first"]
        late_calls.cancel()
        with pytest.raises(asyncio.CancelledError):
            await late_calls

    asyncio.run(main())


def test_a_full_disk_keeps_the_list_and_its_checkpoints(tmp_path):
    async def main():
        ranks = Ranks(tmp_path, num_to_keep=1)
        await ranks.restart()
        await ranks.report("first")
        partial_list = ranks.directory / "checkpoint_manager_snapshot.json.tmp"
        partial_list.symlink_to("/dev/full")
        with pytest.raises(OSError, match="No space"):
            await ranks.report("second")
        assert ranks.stored() == ["first"]

        partial_list.unlink()
        await ranks.restart()
        await ranks.report("third")
        assert ranks.stored() == ["third"]

    asyncio.run(main())


def test_a_call_that_ray_repeats_lists_its_checkpoint_once(tmp_path):
    from ray.train import UserCallback

    reports = []

    class Recorder(UserCallback):
        def after_report(self, run_context, metrics, checkpoint):
            reports.append(metrics)

    async def main():
        ranks = Ranks(tmp_path, Recorder())
        await ranks.restart()
        report = await ranks.upload("first")
        await ranks.call("commit", report, report)
        await ranks.call_as(1, "commit", report)
        await ranks.controller.succeed()

    asyncio.run(main())
    assert len(reports) == 1


def test_a_report_of_only_one_rank_is_an_error_instead_of_a_hang(tmp_path):
    async def main():
        ranks = Ranks(tmp_path)
        await ranks.restart()
        ranks.calls += 1
        await ranks.call_as(1, "return")
        with pytest.raises(RuntimeError, match=r"rank 1 has returned.*rank 0.*report"):
            await ranks.call_as(0, "report")

    asyncio.run(main())


def test_a_callback_sees_its_checkpoint_and_its_exception_ends_the_run(tmp_path):
    from ray.train import ControllerError, UserCallback

    class Failing(UserCallback):
        def after_report(self, run_context, metrics, checkpoint):
            raise KeyError(text_of(checkpoint))

    async def main():
        ranks = Ranks(tmp_path, Failing(), num_to_keep=1)
        await ranks.restart()
        await ranks.report("first")
        with pytest.raises(ControllerError, match="first"):
            await ranks.report("second")

    asyncio.run(main())
