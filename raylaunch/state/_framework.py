"""All that the integrations import from State, apart from its public names. `make lint` enforces that.

An integration drives a `DrivenState` from its framework's hooks. Its fallback has no State, and uses the other names to
apply the same rules to the framework's own checkpoints.
"""

from __future__ import annotations

# State needs this slow module only during the training, but importing it now makes recoveries faster. Spare workers
# import a rank's modules in advance, but must skip most modules that the rank imported after changing an environment
# variable. Lightning's `seed_everything` makes such a change, and usually runs before `fit`.
import raylaunch.state._saving.checkpoints.storage  # noqa: F401
from raylaunch.state._checks.arguments import check_arguments, check_ignore_warnings, integer, is_auto
from raylaunch.state._checks.experiment.data import (
    LOADER_PREFIX,
    SAME_DATA_ADVICE,
    describe_data,
    describe_loader,
    find_other_data,
    without_changed_sampler,
    without_changed_split,
)
from raylaunch.state._checks.experiment.libraries import read_defaults
from raylaunch.state._checks.experiment.rates import (
    CODE_SUFFIX,
    are_new_defaults,
    check_changes,
    find_changes,
    read_settings,
)
from raylaunch.state._checks.experiment.seeds import Seed, read_seed, with_seed
from raylaunch.state._checks.experiment.settings import (
    describe_model,
    find_other_settings,
    mark_as_used,
    pack,
    unpack,
    update_rows,
)
from raylaunch.state._checks.experiment.table import Table, refuses
from raylaunch.state._driven import DrivenState, compute_state_dict
from raylaunch.state._entries.generators import (
    derive_seed,
    get_generator_states,
    preserve_cpu_generators,
    set_generator_states,
)
from raylaunch.state._entries.objects import as_scheduler, is_stateful, make_name_unwrapper
from raylaunch.state._entries.tensors import local_shard
from raylaunch.state._entries.tree import CheckpointUnpickler
from raylaunch.state._format import GpuTensor, SmallTensor
from raylaunch.state._loop.save_points import FIRST_STEPS
from raylaunch.state._loop.training_stages import refuse_other_seed
from raylaunch.state._run.messages import FRESH_START_ADVICE, Messages
from raylaunch.state._run.peers import GROUP_TIMEOUT, PEER_TIMEOUT, PeerGroup
from raylaunch.state._run.run_link import (
    RunLink,
    announce_early_stop,
    is_new_run,
    is_restart,
    refuse_relative_path_on_own_disk,
)
from raylaunch.state._run.urls import absolute_path, describe_error, without_password
from raylaunch.state._saving.checkpointer import REPEAT_SECONDS
from raylaunch.state._saving.checkpoints.room import require_room_for_program
from raylaunch.state._saving.checkpoints.root import StorageRoot, is_outage
from raylaunch.state._saving.micro_batch_limit import find_limit, halve
from raylaunch.state._saving.pacing import FallbackTimer, SaveInterval
from raylaunch.state._saving.schedule import Schedule
from raylaunch.state._saving.sources import describe_skip, saved_time

__all__ = [
    "CODE_SUFFIX",
    "FIRST_STEPS",
    "FRESH_START_ADVICE",
    "GROUP_TIMEOUT",
    "LOADER_PREFIX",
    "PEER_TIMEOUT",
    "REPEAT_SECONDS",
    "SAME_DATA_ADVICE",
    "CheckpointUnpickler",
    "DrivenState",
    "FallbackTimer",
    "GpuTensor",
    "Messages",
    "PeerGroup",
    "RunLink",
    "SaveInterval",
    "Schedule",
    "Seed",
    "SmallTensor",
    "StorageRoot",
    "Table",
    "absolute_path",
    "announce_early_stop",
    "are_new_defaults",
    "as_scheduler",
    "check_arguments",
    "check_changes",
    "check_ignore_warnings",
    "compute_state_dict",
    "derive_seed",
    "describe_data",
    "describe_error",
    "describe_loader",
    "describe_model",
    "describe_skip",
    "find_changes",
    "find_limit",
    "find_other_data",
    "find_other_settings",
    "get_generator_states",
    "halve",
    "integer",
    "is_auto",
    "is_new_run",
    "is_outage",
    "is_restart",
    "is_stateful",
    "local_shard",
    "make_name_unwrapper",
    "mark_as_used",
    "pack",
    "preserve_cpu_generators",
    "read_defaults",
    "read_seed",
    "read_settings",
    "refuse_other_seed",
    "refuse_relative_path_on_own_disk",
    "refuses",
    "require_room_for_program",
    "saved_time",
    "set_generator_states",
    "unpack",
    "update_rows",
    "with_seed",
    "without_changed_sampler",
    "without_changed_split",
    "without_password",
]
