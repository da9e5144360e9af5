"""`State` at an s3:// URL, with s3fs and moto's server."""

from __future__ import annotations

import itertools
import os

import fsspec
import pytest
import torch
import torch.distributed as dist

import raylaunch
from raylaunch.state._saving.checkpoints import directories, root
from tests.helpers.trainings import die, train
from tests.unit.state import counters
from tests.unit.state.observations import error_of, first_step


def give_up_at_once():
    root.RETRY_SECONDS = (0.1,)
    os.environ["RAYLAUNCH_STOP_SECONDS"] = "0"


def train_at(bucket, *args, **options):
    os.environ.update(bucket.env)
    give_up_at_once()
    os.sync = None  # it would wait for all file systems of the machine
    return train("fsdp", *args, **{"path": bucket.path, **options})


@pytest.mark.nightly
def test_new_runs_continue_at_any_size_and_ignore_a_half_written_checkpoint(cluster, bucket):
    def dies_before_the_commit():
        directories.DirectoryManager.commit = lambda *_: die()
        train_at(bucket, 9)

    saved = cluster.run("ab", train_at, bucket, 2, agents=False)[0].weights
    cluster.run("a", dies_before_the_commit, agents=False)
    assert (bucket.steps(), bucket.steps(".metadata")) == ([2], [2, 9])
    (outcome,) = outcomes = cluster.run("a", train_at, bucket, 10, keep=1, agents=False)
    assert first_step(outcomes) == 2
    assert outcome.loaded.items() <= saved.items()
    assert bucket.steps() == [2, 10]
    # The killed job might still have been writing, so only a further job deletes its directory.
    cluster.run("a", train_at, bucket, 11, keep=1, agents=False)
    assert bucket.steps() == bucket.steps("") == [2, 10, 11]


@pytest.mark.nightly
@pytest.mark.matrix
def test_a_file_of_several_parts_returns_exactly(cluster, bucket):
    def count(total):
        os.environ.update(bucket.env)
        values = torch.arange(30_000_000, dtype=torch.int32)
        with raylaunch.State({"large": values.clone(), "small": torch.zeros(1)}, path=f"s3://{bucket.name}/") as state:
            for _ in state.steps(total):
                state["large"] += 1
        return state.step, torch.equal(state["large"], values + state.step)

    assert [cluster.run("a", count, 2, agents=False) for _ in range(2)] == [[(2, True)]] * 2


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("rank", "change", "cause"),
    [
        (0, {"AWS_ACCESS_KEY_ID": "wrong"}, "PermissionError"),
        (1, {"AWS_ACCESS_KEY_ID": "", "AWS_SHARED_CREDENTIALS_FILE": os.devnull}, "NoCredentialsError"),
        (0, {"AWS_ENDPOINT_URL": "http://127.0.0.1:1"}, "Could not connect"),
    ],
)
def test_storage_that_a_rank_cannot_reach_is_an_error_and_no_new_start(cluster, bucket, rank, change, cause):
    def starts():
        os.environ.update(bucket.env | (change if dist.get_rank() == rank else {}))
        give_up_at_once()
        with pytest.raises(raylaunch.CheckpointError) as caught:
            next(raylaunch.State({}, path=bucket.path).steps(1))
        return str(caught.value)

    for message in cluster.run("ab", starts):
        assert all(part in message for part in (f"rank {rank}", bucket.path, cause))


@pytest.mark.matrix
def test_a_missing_bucket_is_an_error_and_is_not_created(cluster, bucket):
    outcomes = cluster.run("a", train_at, bucket, path="s3://misspelt/run")
    assert "does not exist" in error_of(outcomes, raylaunch.CheckpointError)
    assert "misspelt" not in bucket.request("GET", "")


@pytest.mark.nightly
@pytest.mark.matrix
def test_training_outlives_an_outage_and_a_node_that_is_lost_in_it(cluster, bucket):
    def in_an_outage():
        steps = itertools.count(1)
        with pytest.raises(raylaunch.CheckpointError, match="ServiceUnavailable"):
            train_at(bucket, 30, save_interval_seconds=0, during=lambda *_: (next(steps), bucket.outage.touch()))
        return next(steps) - 1

    assert cluster.run("ab", in_an_outage) == [30, 30]
    assert "checkpoint" in cluster.messages[0]
    cluster.lose("a")
    outcomes = cluster.run("b", train_at, bucket, 33, during=lambda *_: bucket.outage.unlink(missing_ok=True))
    assert first_step(outcomes) == 30
    assert "ServiceUnavailable" in cluster.messages[0]
    assert bucket.steps()[-1] == 33


@pytest.mark.nightly
def test_any_character_may_occur_in_a_key(cluster, bucket):
    def resume_and_prune():
        os.environ.update(bucket.env)
        found = []
        for name in ("a1", "a[1]", "a*", "a?b=c#d %20 e::f@g:ü"):
            url = f"s3://{bucket.name}/{name}"
            counters.save_at(url, 1, 2, keep=1)
            found.append(counters.resumed_step(url))
        return found

    assert cluster.run("a", resume_and_prune, agents=False) == [[2] * 4]
    listing = bucket.request("GET", bucket.name)
    assert listing.count("/.committed</Key>") == 4
    assert "step-000000001" not in listing


@pytest.mark.nightly
def test_a_truncated_object_is_damage_although_s3_answers_with_an_error(cluster, bucket):
    def truncate_and_resume():
        os.environ.update(bucket.env)
        counters.train(bucket.path, 1, 2)
        file_system, prefix = fsspec.url_to_fs(bucket.path)
        file_system.pipe_file(max(file_system.glob(f"{prefix}/*/*.distcp")), b"")
        return counters.resumed_step(bucket.path)

    assert cluster.run("a", truncate_and_resume, agents=False) == [1]
