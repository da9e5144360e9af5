"""`--logs-specs` selects an installed LogsSpecs, which chooses the streams and the log folder."""

from __future__ import annotations

from raylaunch._internal.core.protocol.rank_command import Streams
from raylaunch._internal.torchrun.logs_specs import with_logs_specs
from raylaunch._internal.torchrun.parser import parse
from raylaunch._internal.torchrun.plan import plan

#: A user's own LogsSpecs, as torch documents them.
MINE = """
from torch.distributed.elastic.multiprocessing import LogsSpecs, Std

class Mine(LogsSpecs):
    def __init__(self, log_dir=None, redirects=Std.NONE, tee=Std.NONE, local_ranks_filter=None):
        super().__init__(log_dir + "-mine", {0: Std.OUT}, {1: Std.OUT}, local_ranks_filter)

    def reify(self, envs):
        raise AssertionError("raylaunch must not call it")

    @property
    def root_log_dir(self):
        return self._root_log_dir
"""


def test_an_installed_logs_specs_is_used(tmp_path, monkeypatch):
    described = tmp_path / "mine-1.dist-info"
    described.mkdir()
    (described / "METADATA").write_text("Metadata-Version: 2.1\nName: mine\nVersion: 1\n")
    (described / "entry_points.txt").write_text("[torchrun.logs_specs]\nmine = my_logs:Mine\n")
    (tmp_path / "my_logs.py").write_text(MINE)
    monkeypatch.syspath_prepend(tmp_path)
    chosen = parse([f"--log-dir={tmp_path}/runs", "--logs-specs=mine", "train.py"])
    asked = with_logs_specs(plan(chosen, {}, str(tmp_path)))
    assert asked.logs.redirects == {0: Streams.OUT}
    assert asked.logs.tee == {1: Streams.OUT}
    assert asked.options.log_dir == str(tmp_path / "runs-mine")
    (note,) = asked.notes
    assert "--logs-specs=mine" in note
