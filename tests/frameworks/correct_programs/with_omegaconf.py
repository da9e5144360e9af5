"""Programs that use plain State with a configuration in Hydra's style."""

from __future__ import annotations

import os
import pkgutil

import torch
from omegaconf import OmegaConf
from torch.nn.parallel import DistributedDataParallel

import raylaunch
from tests.unit.state.correct_programs import files, parts

CONFIGURATION = """
seed: 0
output_dir: ${working_dir}/outputs/${started}
job_id: ${oc.env:SLURM_JOB_ID}
data: {batch_size: 8, log_dir: "${output_dir}/data", tags: [baseline, "${job_id}"]}
optimizer: {_target_: torch.optim.AdamW, lr: 0.02, betas: [0.9, 0.95]}
scheduler: {_target_: torch.optim.lr_scheduler.MultiStepLR, milestones: [1, 2], gamma: 0.5}
"""


def compose(job):
    overrides = {"working_dir": os.getcwd(), "started": f"{job.now:%Y-%m-%d/%H-%M-%S}"}
    return OmegaConf.merge(OmegaConf.create(CONFIGURATION), overrides)


def instantiate(node, *arguments):
    """Call the node's target. As with Hydra's default, lists remain OmegaConf's containers."""
    options = {name: value for name, value in node.items() if name != "_target_"}
    return pkgutil.resolve_name(node["_target_"])(*arguments, **options)


def objects_from_a_configuration(job):
    configuration = compose(job)
    torch.manual_seed(configuration.seed)
    model = DistributedDataParallel(parts.network())
    optimizer = instantiate(configuration.optimizer, model.parameters())
    scheduler = instantiate(configuration.scheduler, optimizer)
    entries = {"model": model, "optimizer": optimizer, "scheduler": scheduler}
    with raylaunch.State(entries, path=job.checkpoints, overhead=job.overhead) as state:
        loader = state.loader(files.WithOptions(configuration.data), global_batch_size=configuration.data.batch_size)
        for _ in state.epochs(3):
            parts.train_epoch(model, optimizer, loader)
            scheduler.step()
    return model.module.state_dict()


def resolved_configuration_in_the_data_set(job):
    configuration = OmegaConf.to_container(compose(job), resolve=True)
    torch.manual_seed(configuration["seed"])
    return parts.fit(job, parts.network(), files.WithOptions(configuration), rate=configuration["optimizer"]["lr"])
