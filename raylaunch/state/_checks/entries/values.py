"""Refuses to save tensors that have diverged, or that differ between ranks of which State would save only one."""

from __future__ import annotations

from typing import NoReturn

from raylaunch._client import StateAction
from raylaunch._internal.failures.errors import NotFiniteError, StateError
from raylaunch.state._entries.captured import CapturedState
from raylaunch.state._entries.stages import Stages
from raylaunch.state._entries.tensors import Chunk, checksum_all, digest_all, first_non_finite, text_digest
from raylaunch.state._run.peers import PeerGroup
from raylaunch.state._run.run_link import RunLink

_PER_RANK_ADVICE = (
    ". In a pipeline, pass pipeline_stage to State, and give the layers of different stages different names. If the"
    " difference is otherwise intended, move the entry to per_rank"
)
_ROUNDING_ADVICE = (
    ". If the copies differ only by rounding, as when the ranks autotune different kernels, pass check_replicas=False"
    " to State, or to the integration's train or Snapshots. A resume then uses any one of the copies"
)


class ValueCheck:
    """The checks of one State. All ranks must call each method together, and all of them raise its error."""

    def __init__(self, *, peers: PeerGroup, stages: Stages, checks_replicas: bool, is_driven: bool) -> None:
        self._peers = peers
        self._stages = stages
        self.checks_replicas = checks_replicas
        self._is_driven = is_driven
        #: The end of each message about tensors that differ. The user of an integration lacks these arguments.
        self.per_rank_advice = "" if is_driven else _PER_RANK_ADVICE
        #: The last step after which the trained tensors are known to have been finite. Each save updates it.
        self.finite_step = 0

    def require_finite(self, chunks: list[Chunk], *, step: int, peers: PeerGroup) -> None:
        if keys := peers.gather_texts(first_non_finite(chunks)):
            self.raise_not_finite(keys[0], step=step)

    def raise_not_finite(self, key: str, *, step: int) -> NoReturn:
        """Raise the error for a tensor that isn't finite after `step` steps.

        The run learns the steps from an event, because a script's exception reaches the agent without its attributes.
        A `DrivenState` sends no event, because it catches the error.
        """
        last_step = max(0, step - 1)
        first_step = max(0, min(self.finite_step, last_step))
        if not self._is_driven:
            run_link = RunLink(path=None)
            run_link.announce(StateAction.DIVERGED, first_suspect_step=first_step, last_suspect_step=last_step)
        raise NotFiniteError(
            f"{key} has NaN or infinity after {step} steps, from step {first_step} at the earliest\n"
            "This state isn't saved. Check the data of these steps, the learning rate and the precision. If an infinity"
            " is deliberate, set it before you create the State, or keep it in a buffer"
        )

    def require_equal_replicas(self, capture: CapturedState) -> None:
        if self._peers.size == 1 or not self.checks_replicas:
            return
        tensors = {chunk.leaf.key: chunk.tensor for chunk in capture.replicated}
        # With hundreds of ranks, gathering all digests would block training, so compare a summary first. Its checksums
        # are faster than digests in host memory, but differ if the ranks keep a tensor on different kinds of device.
        if len(set(self._peers.gather(text_digest(checksum_all(tensors))))) > 1:
            rank_0_digests, *other_digests = self._peers.gather(digest_all(tensors))
            for rank, rank_digests in enumerate(other_digests, start=1):
                if mismatches := rank_0_digests.items() ^ rank_digests.items():
                    # A NaN on one rank also causes a mismatch, but a restart can repair that problem.
                    self.require_finite(capture.replicated, step=capture.step, peers=self._peers)
                    self.raise_mismatch(min(mismatches)[0], f"rank 0 and rank {rank}")

    def raise_mismatch(self, key: str, ranks: str) -> NoReturn:
        raise StateError(
            f"{key} differs between {ranks}, but State would save only one of them. Synchronize the tensor, as DDP does"
            f" for parameters{self.per_rank_advice}{_ROUNDING_ADVICE}"
        )

    def require_equal_copies(self, chunks: list[Chunk], *, step: int, has_stepped: bool) -> None:
        """Compare the shards that several ranks have. Rounding can't explain a difference before the first step."""
        key = self._stages.find_mismatch(chunks, replicas_may_differ=has_stepped and not self.checks_replicas)
        if key is None:
            return
        if has_stepped:
            self.require_finite(chunks, step=step, peers=self._peers)
        rounding_advice = _ROUNDING_ADVICE if has_stepped and self.checks_replicas else ""
        raise StateError(
            f"State would save only one copy of {key}, but some ranks have no equal copy. With tensor parallelism,"
            f" use one seed on all ranks{self.per_rank_advice}{rounding_advice}"
        )
