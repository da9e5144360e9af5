"""A script like Transformers' own examples: it resumes only if an argument names a checkpoint."""

from __future__ import annotations

import json
import os
from pathlib import Path

from transformers import HfArgumentParser, Trainer, TrainingArguments

from tests.frameworks.programs.training import Samples, summary, write
from tests.frameworks.programs.with_trainer import Model, Watch, collate

(arguments,) = HfArgumentParser(TrainingArguments).parse_args_into_dataclasses()
data, watch = Samples(ranks=arguments.world_size), Watch(str(Path(arguments.output_dir).parent))
trainer = Trainer(Model(), arguments, data_collator=collate, train_dataset=data, callbacks=[watch])
trainer.train(resume_from_checkpoint=arguments.resume_from_checkpoint)

told = summary(arguments.world_size, watch.resumed_from, trainer.state.global_step, trainer.model, data)
write(Path(watch.folder, f"told-{os.environ['RANK']}.json"), json.dumps(told))
