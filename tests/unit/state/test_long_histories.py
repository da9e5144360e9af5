"""The number of requests to S3 doesn't grow with the permanent checkpoints, and each directory is still judged."""

from __future__ import annotations

import fsspec
import pytest

import raylaunch
from raylaunch.state._saving.checkpoints.root import StorageRoot


@pytest.fixture
def files(bucket, monkeypatch):
    for name, value in bucket.env.items():
        monkeypatch.setenv(name, value)
    return fsspec.filesystem("s3", skip_instance_cache=True, use_listings_cache=False)


def train(path, total):
    with raylaunch.State({"count": 0}, path=path) as state:
        for _ in state.steps(total):
            state["count"] += 1
            state.save(keep=True)


def count_requests(bucket, call):
    bucket.log.write_text("")
    call()
    return len(bucket.log.read_text().splitlines())


@pytest.mark.matrix
def test_a_listing_and_a_resume_need_no_request_for_an_old_checkpoint(bucket, files):
    counts = []
    for total in (1, 5):
        train(bucket.path, total)
        listing = count_requests(bucket, lambda: raylaunch.State.checkpoints(bucket.path))
        resume = count_requests(bucket, lambda: raylaunch.State({"count": 0}, path=bucket.path).close())
        counts.append((listing, resume))
    assert counts[0] == counts[1]
    assert counts[0][0] == 2


@pytest.mark.nightly
@pytest.mark.parametrize("has_md5_etags", [True, False])
def test_a_copy_under_a_name_like_states_own_has_its_real_step(bucket, files, monkeypatch, has_md5_etags):
    if not has_md5_etags:  # As in a bucket that is encrypted with KMS.
        entries_below = StorageRoot.entries_below

        def with_other_etags(root, prefix):
            found = entries_below(root, prefix)
            return {name: [entry._replace(etag='"0"') for entry in entries] for name, entries in found.items()}

        monkeypatch.setattr(StorageRoot, "entries_below", with_other_etags)
    train(bucket.path, 3)
    first, *others = raylaunch.State.checkpoints(bucket.path)
    renamed = first.path.replace("step-000000001", "step-000000009")
    for file in files.find(first.path):
        files.pipe_file(f"{renamed}/{file.rpartition('/')[2]}", files.cat_file(file))
        files.rm_file(file)
    moved, *rest = raylaunch.State.checkpoints(bucket.path)
    assert (moved.step, moved.path, rest) == (1, renamed, others)
