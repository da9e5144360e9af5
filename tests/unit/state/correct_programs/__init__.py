"""Correct programs that use plain State, written from the manual alone. `tests/helpers/five_ways.py` runs them.

Never change a program so that it passes. The only legitimate exceptions are data that really differs, a finished
training with another seed or after `save()` and `break`, and what the manual allows for a resize.
"""

from __future__ import annotations

from tests.helpers.five_ways import ANOTHER_SEED, RANDOM_NUMBERS, Differs, Program, Refused, Way

FILES = f"{__name__}.files"
SEEDS = f"{__name__}.seeds"
LOOPS = f"{__name__}.loops"
STAGES = f"{__name__}.stages"
#: The modules that the forkservers import.
MODULES = (FILES, SEEDS, LOOPS, STAGES)

ANOTHER_ORDER = dict.fromkeys(
    [Way.REQUEUED, Way.RESIZED, Way.AGAIN], Refused("each job has another order of the files", word="data")
)
OTHER_NOISE = dict.fromkeys([Way.REQUEUED, Way.RESIZED], Differs("each job has other noise"))
ANOTHER_RATE = {Way.AGAIN: Refused("the finished training had another seed, and thus another rate", word="lr")}
LIKE_A_TIME_LIMIT = {Way.AGAIN: Refused("save() and break look like the end of a job's time", word="break")}
ANOTHER_BATCH = {Way.RESIZED: Differs("the global batch follows the world size")}

PROGRAMS = [
    Program(FILES, "sorted_glob"),
    Program(FILES, "files_in_the_order_of_a_set", exceptions=ANOTHER_ORDER),
    Program(FILES, "files_staged_on_the_node"),
    Program(FILES, "image_folder_with_augmentation", exceptions=RANDOM_NUMBERS),
    Program(FILES, "samples_that_name_their_files"),
    Program(FILES, "cached_index"),
    Program(FILES, "tokenized_cache", ranks=2),
    Program(FILES, "cache_in_memory"),
    Program(FILES, "options_with_a_timestamp"),
    Program(FILES, "arguments_with_an_output_directory"),
    Program(FILES, "vocabulary_and_padded_tokens"),
    Program(SEEDS, "unseeded", ranks=2),
    Program(SEEDS, "drawn_seed", exceptions=ANOTHER_SEED),
    Program(SEEDS, "seed_from_the_clock", exceptions=ANOTHER_SEED),
    Program(SEEDS, "seed_for_each_rank", ranks=2, exceptions=RANDOM_NUMBERS),
    Program(SEEDS, "seeded_random_split"),
    Program(SEEDS, "split_from_a_restored_number"),
    Program(SEEDS, "data_set_from_a_restored_number"),
    Program(SEEDS, "noise_from_a_drawn_seed", exceptions=OTHER_NOISE),
    Program(SEEDS, "seeded_rate_finder"),
    Program(SEEDS, "unseeded_rate_finder", exceptions=ANOTHER_RATE),
    Program(SEEDS, "rate_scaled_with_the_world_size"),
    Program(SEEDS, "batch_size_for_each_rank", ranks=2, exceptions=ANOTHER_BATCH),
    Program(SEEDS, "ddp_only_with_several_ranks"),
    Program(SEEDS, "model_that_keeps_its_configuration"),
    Program(LOOPS, "skips_a_nan_loss"),
    Program(LOOPS, "skips_nan_gradients"),
    Program(LOOPS, "leaves_a_step_at_a_nan_loss"),
    Program(LOOPS, "gradient_scaler"),
    Program(LOOPS, "gan", exceptions=RANDOM_NUMBERS),
    Program(LOOPS, "moving_average"),
    Program(LOOPS, "early_stopping", ranks=2),
    Program(LOOPS, "saves_each_epoch_and_stops_at_a_target", exceptions=LIKE_A_TIME_LIMIT),
    Program(LOOPS, "curriculum"),
    Program(LOOPS, "active_learning"),
    Program(LOOPS, "hard_example_mining"),
    Program(LOOPS, "annealed_module_setting"),
    Program(LOOPS, "accumulation_with_one_cycle"),
    Program(LOOPS, "random_windows_of_tokens", exceptions=RANDOM_NUMBERS),
    Program(LOOPS, "mean_teacher_on_two_data_sets"),
    Program(LOOPS, "sharded_with_counted_steps", ranks=2),
    Program(LOOPS, "initializes_below_the_state", ranks=2),
    Program(STAGES, "pretrain_then_fine_tune"),
    Program(STAGES, "stages_on_one_path"),
    Program(STAGES, "stages_that_lower_the_rate"),
    Program(STAGES, "stages_with_a_drawn_seed", exceptions=ANOTHER_SEED),
    Program(STAGES, "unfreezes_in_a_later_epoch"),
    Program(STAGES, "linear_probe_then_all_layers"),
    Program(STAGES, "second_optimizer_for_the_last_epochs"),
    Program(STAGES, "cross_validation"),
    Program(STAGES, "distillation"),
    Program(STAGES, "train_then_evaluate"),
    Program(STAGES, "adapters_that_are_merged_afterwards"),
]
