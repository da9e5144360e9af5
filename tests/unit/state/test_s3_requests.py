"""`State` on an S3 server that fails single requests, or that has the limits of a directory bucket."""

from __future__ import annotations

import collections

import pytest
import s3fs
import torch

from raylaunch import State
from raylaunch.state._saving.checkpoints import root
from tests.unit.state.counters import save_at

#: The smallest part of an upload that S3 accepts.
PART_BYTES = 5 << 20


@pytest.fixture(autouse=True)
def client(bucket, monkeypatch):
    for name, value in bucket.env.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(root, "RETRY_SECONDS", (0, 0, 0))


@pytest.mark.matrix
@pytest.mark.parametrize("moment", ["before", pytest.param("after", marks=pytest.mark.nightly)])
def test_each_request_of_a_save_and_a_resume_may_fail_once(bucket, monkeypatch, caplog, moment):
    monkeypatch.setattr(s3fs.S3FileSystem, "default_block_size", PART_BYTES)
    options = {"size": PART_BYTES // 4 + 1, "keep": 1}
    bucket.log.write_text("")
    bucket.flaky.write_text(moment)
    save_at(bucket.path, 1, 2, **options)
    attempts = collections.Counter(bucket.log.read_text().splitlines())
    bucket.flaky.unlink()
    assert (bucket.steps(), "continuing from" in caplog.text) == ([2], True)

    # The log also shows a request whose failure State would only have suppressed.
    assert [request for request, count in attempts.items() if count % 2] == []
    assert all(any(part in request for request in attempts) for part in ("partNumber=2", ".claim-", "DELETE"))
    assert "Unavailable" not in caplog.text


@pytest.mark.matrix
def test_a_directory_bucket_resumes_loads_and_deletes(bucket, caplog):
    bucket.directory_rules.touch()
    save_at(bucket.path, 1, keep=1)
    first_name = State.checkpoints(bucket.path)[0].path.rpartition("/")[2]
    bucket.request("POST", f"{bucket.name}/run/{first_name}/__1_0.distcp?uploads")
    save_at(bucket.path, 2, keep=1)

    count = torch.zeros(4)
    State.load(bucket.path, {"count": count})
    assert (count[0], State.peek(bucket.path).step, "continuing from" in caplog.text) == (2, 2, True)
    assert first_name not in bucket.request("GET", bucket.name) + bucket.request("GET", f"{bucket.name}?uploads")
    assert "can't" not in caplog.text
