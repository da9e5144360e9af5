"""`zero3_trainer.py FOLDER` trains with Trainer and ZeRO-3, and never resumes by itself."""

import sys
from pathlib import Path

from tests.frameworks.programs.trainer_scenarios import full_weights, make_trainer

folder = Path(sys.argv[1])
config = {"train_micro_batch_size_per_gpu": "auto", "zero_optimization": {"stage": 3, "reduce_bucket_size": 1000}}
arguments = {"deepspeed": config, "max_steps": 40, "save_strategy": "steps", "save_steps": 10}
trainer = make_trainer(folder, kind="", length=60, dropout=0.1, arguments=arguments)
trainer.train()
(folder / f"weights-{trainer.args.process_index}").write_text(str(full_weights(trainer)))
