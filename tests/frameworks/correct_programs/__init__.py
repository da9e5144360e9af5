"""Correct programs that need a framework. The rules of `tests/unit/state/correct_programs` apply.

This module imports no framework, because pytest collects it where none is installed.
"""

from __future__ import annotations

from tests.helpers.five_ways import ANOTHER_SEED, Program, Refused, Way

TRAINER = f"{__name__}.with_trainer"
LIGHTNING = f"{__name__}.with_lightning"
OMEGACONF = f"{__name__}.with_omegaconf"
#: The modules that the forkservers import. Accelerate imports DeepSpeed if it is installed.
MODULES = (TRAINER, LIGHTNING, OMEGACONF, "deepspeed")

FIXED_SIZE = {Way.RESIZED: Refused("manual optimization can't keep the global batch", word="batch")}

PROGRAMS = [
    Program(TRAINER, "trainer_with_a_dated_run_name", ranks=2),
    Program(TRAINER, "trainer_with_a_tokenized_cache"),
    Program(TRAINER, "trainer_with_lora"),
    Program(TRAINER, "trainer_that_stops_early"),
    Program(TRAINER, "trainer_with_a_drawn_seed", exceptions=ANOTHER_SEED),
    Program(TRAINER, "trainer_for_each_fold"),
    Program(LIGHTNING, "lightning_with_a_data_module"),
    Program(LIGHTNING, "lightning_that_stops_early"),
    Program(LIGHTNING, "lightning_with_a_drawn_seed", exceptions=ANOTHER_SEED),
    Program(LIGHTNING, "lightning_frozen_then_unfrozen"),
    Program(LIGHTNING, "lightning_that_drops_nan_gradients", ranks=2),
    Program(LIGHTNING, "lightning_gan", exceptions=FIXED_SIZE),
    Program(OMEGACONF, "objects_from_a_configuration"),
    Program(OMEGACONF, "resolved_configuration_in_the_data_set"),
]
