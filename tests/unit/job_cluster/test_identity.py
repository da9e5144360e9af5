"""Which launchers may follow a run that has their id."""

from __future__ import annotations

from dataclasses import replace

import pytest

from raylaunch._internal.failures.errors import ConfigError
from raylaunch._internal.job_cluster.identity import LaunchIdentity
from raylaunch._internal.torchrun.parser import parse
from raylaunch._internal.torchrun.plan import plan


def identity(line, cwd, *, elsewhere=False):
    program, *args = line.split()
    here = LaunchIdentity.of(program=program, args=args, cwd=str(cwd))
    return replace(here, host="another-host") if elsewhere else here


@pytest.mark.parametrize(
    ("line", "folder", "on_this_host", "on_another_host"),
    [
        ("train.py --lr=1", ".", "follows", "follows"),
        ("./train.py --lr=1", ".", "follows", "follows"),
        ("{root}/train.py --lr=1", ".", "follows", "follows"),
        ("link.py --lr=1", ".", "follows", "follows"),
        ("../train.py --lr=1", "other", "warned", "warned"),
        ("train.py --lr=2", ".", "refused", "refused"),
        ("other/train.py --lr=1", ".", "refused", "warned"),
        ("train.py --lr=1", "other", "refused", "warned"),
        ("evaluate.py --lr=1", ".", "refused", "refused"),
    ],
)
def test_a_second_launcher_follows_is_warned_or_is_refused(tmp_path, line, folder, on_this_host, on_another_host):
    (tmp_path / "link.py").symlink_to("train.py")
    active = identity("train.py --lr=1", tmp_path)

    def verdict(*, elsewhere):
        second = identity(line.format(root=tmp_path), tmp_path / folder, elsewhere=elsewhere)
        try:
            return "warned" if second.check_may_follow(active) else "follows"
        except ConfigError:
            return "refused"

    assert verdict(elsewhere=False) == on_this_host
    assert verdict(elsewhere=True) == on_another_host


def test_the_nodes_of_a_job_may_have_their_own_commands_but_not_their_own_placeholders(tmp_path):
    head = identity("train.py part-0 {latest:a-*}", tmp_path)

    def check(line, *, has_node_rank):
        follower = identity(line, tmp_path, elsewhere=True)
        return follower.check_may_follow(head, runs_own_command=True, has_node_rank=has_node_rank)

    assert check("other.py part-1 {latest:a-*}", has_node_rank=True) == ""
    assert "part-1" in check("train.py part-1 {latest:a-*}", has_node_rank=False)
    with pytest.raises(ConfigError, match="--node-rank"):
        check("other.py part-1 {latest:a-*}", has_node_rank=False)
    with pytest.raises(ConfigError, match="placeholders"):
        check("train.py part-1 {latest:b-*}", has_node_rank=True)
    with pytest.raises(ConfigError, match="placeholders differ"):
        check("train.py part-1 {latest_number:a-*}", has_node_rank=True)


def test_the_refusal_shows_both_commands_and_the_remedy(tmp_path):
    with pytest.raises(ConfigError) as refusal:
        identity("b.py --lr=2", tmp_path, elsewhere=True).check_may_follow(identity("a.py --lr=1", tmp_path))
    for part in ("a.py --lr=1", "b.py --lr=2", str(tmp_path), "another-host", "--rdzv-id"):
        assert part in str(refusal.value)


@pytest.mark.parametrize("other_job", ["job-b", None])
def test_only_a_launcher_of_the_same_ray_job_follows(tmp_path, other_job):
    launcher = replace(identity("train.py", tmp_path), ray_job="job-a")
    assert launcher.check_may_follow(launcher) == ""
    with pytest.raises(ConfigError, match=r"(?s)job-a.*--rdzv-id"):
        launcher.check_may_follow(replace(launcher, ray_job=other_job))


def test_an_identity_survives_json(tmp_path):
    original = identity("train.py --name=größe", tmp_path / "not-utf8-\udcff")
    assert LaunchIdentity.from_json(original.to_json()) == original


def test_a_launcher_with_another_role_is_refused_on_an_existing_cluster():
    def with_role(role):
        args = parse(["--nnodes=2", "--rdzv-id=job", f"--role={role}", "train.py"])
        return LaunchIdentity.from_json(plan(args, {}, "/").command.launch_identity)

    assert with_role("trainer").check_may_follow(with_role("trainer")) == ""
    with pytest.raises(ConfigError, match=r"trainer.*reader.*--role"):
        with_role("reader").check_may_follow(with_role("trainer"))
