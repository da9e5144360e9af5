"""Programs whose data sets list files, build caches, or remember things that differ between jobs."""

from __future__ import annotations

import argparse
import glob
import json
import logging
import os
import shutil
from pathlib import Path

import numpy as np
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import Dataset

import raylaunch
from tests.unit.state.correct_programs import parts
from tests.unit.state.correct_programs.parts import WORDS, download, fit, network, rank_zero_first


class Files(Dataset):
    def __init__(self, paths):
        self.paths = paths

    def __len__(self):
        return len(self.paths)

    def __getitem__(self, index):
        inputs = torch.from_numpy(np.load(self.paths[index]))
        return inputs, inputs.sum(dim=0, keepdim=True).sin()


def sorted_glob(job):
    torch.manual_seed(0)
    root = download(job.shared / "data")
    return fit(job, network(), Files(sorted(glob.glob(f"{root}/*/*.npy"))))


def files_in_the_order_of_a_set(job):
    torch.manual_seed(0)
    root = download(job.shared / "data")
    names = {str(path.relative_to(root)) for path in root.glob("*/*.npy")} - {"ant/000.npy"}
    return fit(job, network(), Files([root / name for name in names]))


def files_staged_on_the_node(job):
    """Each job copies the data to its own scratch directory."""
    torch.manual_seed(0)
    root = download(job.shared / "data")
    scratch = Path.cwd() / f"scratch-{os.environ['SLURM_JOB_ID']}"
    with rank_zero_first():
        if not scratch.exists():
            shutil.copytree(root, scratch, copy_function=shutil.copyfile)
    return fit(job, network(), Files(sorted(scratch.rglob("*.npy"))))


class ClassFolders(Dataset):
    def __init__(self, root, transform):
        self.classes = sorted(os.listdir(root))
        self.class_to_index = {name: index for index, name in enumerate(self.classes)}
        self.samples = [
            (os.path.join(root, name, file), index)
            for name, index in self.class_to_index.items()
            for file in sorted(os.listdir(os.path.join(root, name)))
        ]
        self.transform = transform

    def __len__(self):
        return len(self.samples)

    def __getitem__(self, index):
        path, label = self.samples[index]
        return self.transform(torch.from_numpy(np.load(path))), label


def image_folder_with_augmentation(job):
    def flip_sometimes(image):
        return image.flip(0) if torch.rand(()) < 0.5 else image

    def loss(model, batch):
        return nn.functional.cross_entropy(model(batch[0]), batch[1])

    torch.manual_seed(0)
    dataset = ClassFolders(download(job.shared / "data"), flip_sometimes)
    return fit(job, network(outputs=len(dataset.classes)), dataset, loss=loss, num_workers=1)


class FilesWithPaths(Files):
    def __getitem__(self, index):
        inputs, target = super().__getitem__(index)
        return {"inputs": inputs, "target": target, "path": os.path.abspath(self.paths[index])}


def samples_that_name_their_files(job):
    """The samples carry their paths for error reports, and each job reaches the data through its own link."""

    def loss(model, batch):
        return parts.regression_loss(model, (batch["inputs"], batch["target"]))

    torch.manual_seed(0)
    root = download(job.shared / "data")
    with rank_zero_first():
        if not os.path.exists("data"):
            os.symlink(root, "data")
    return fit(job, network(), FilesWithPaths(sorted(glob.glob("data/*/*.npy"))), loss=loss)


class IndexedFiles(Files):
    """The first job scans the files. Later jobs read the index, in which JSON has turned the tuples into lists."""

    def __init__(self, root, index_file):
        self.rejected = []
        if index_file.exists():
            self.index = json.loads(index_file.read_text())
        else:
            files = sorted(root.rglob("*.npy"))
            self.rejected = [file.name for file in files if np.load(file).max() > 2.2]
            self.index = [(str(file), file.stat().st_size) for file in files if file.name not in self.rejected]
            index_file.write_text(json.dumps(self.index))
        super().__init__([path for path, _ in self.index])


def cached_index(job):
    torch.manual_seed(0)
    root = download(job.shared / "data")
    with rank_zero_first():
        dataset = IndexedFiles(root, job.shared / "index.json")
    return fit(job, network(), dataset)


class Blocks(Dataset):
    def __init__(self, tokens):
        self.tokens = tokens

    def __len__(self):
        return len(self.tokens) // 6

    def __getitem__(self, index):
        return torch.tensor(self.tokens[6 * index : 6 * index + 6].astype(np.int64))


def tokenized_cache(job):
    """The first job keeps the tokens that it has computed. Later jobs map the cache, which has a smaller type."""
    torch.manual_seed(0)
    cache = job.shared / "tokens.bin"
    with rank_zero_first():
        if cache.exists():
            tokens = np.memmap(cache, dtype=np.uint16, mode="r")
        else:
            tokens = np.array([WORDS.index(word) for line in parts.sentences() for word in line.split()])
            tokens.astype(np.uint16).tofile(cache)
    return fit(job, parts.language_model(), Blocks(tokens), loss=parts.next_token_loss)


class MemoizedFiles(Files):
    def __init__(self, paths):
        super().__init__(paths)
        self.loaded = [None] * len(paths)
        self.statistics = {"hits": 0, "misses": 0}

    def __getitem__(self, index):
        self.statistics["misses" if self.loaded[index] is None else "hits"] += 1
        if self.loaded[index] is None:
            self.loaded[index] = super().__getitem__(index)
        return self.loaded[index]


def cache_in_memory(job):
    """The set-up looks at a random sample to learn the width of the input."""
    torch.manual_seed(0)
    dataset = MemoizedFiles(sorted(download(job.shared / "data").rglob("*.npy")))
    example, _ = dataset[np.random.randint(len(dataset))]  # noqa: NPY002
    return fit(job, network(inputs=len(example)), dataset)


class WithOptions(Dataset):
    def __init__(self, options):
        self.options = options
        self.logger = logging.getLogger(f"data.{dist.get_rank()}")
        self.inputs, self.targets = parts.table()

    def __len__(self):
        return len(self.inputs)

    def __getitem__(self, index):
        return self.inputs[index], self.targets[index]


def options_with_a_timestamp(job):
    torch.manual_seed(0)
    options = {"name": f"baseline_{job.now:%Y%m%d_%H%M}", "started": job.now.timestamp(), "scale": 4, "phase": "train"}
    return fit(job, network(), WithOptions(options))


def arguments_with_an_output_directory(job):
    torch.manual_seed(0)
    arguments = argparse.Namespace(
        output_dir=Path.cwd() / "runs" / job.now.isoformat(),
        tags=["baseline", f"job-{os.environ['SLURM_JOB_ID']}"],
        gpu_ids=list(range(dist.get_world_size())),
        rank=dist.get_rank(),
        rate=0.02,
    )
    return fit(job, network(), WithOptions(vars(arguments)), rate=arguments.rate)


class Sentences(Dataset):
    """The ids are sorted, but the words and their counts have the order of a set."""

    def __init__(self, lines):
        self.lines = [line.split() for line in lines]
        self.words = list({word for line in self.lines for word in line})
        self.counts = {word: sum(line.count(word) for line in self.lines) for word in self.words}
        self.ids = {word: index for index, word in enumerate(sorted(self.words))}

    def __len__(self):
        return len(self.lines)

    def __getitem__(self, index):
        return torch.tensor([self.ids[word] for word in self.lines[index]])


def vocabulary_and_padded_tokens(job):
    def pad(sequences):
        return nn.utils.rnn.pad_sequence(sequences, batch_first=True, padding_value=-100)

    def loss(model, tokens):
        return nn.functional.cross_entropy(model(tokens[:, :-1].clamp(min=0)).transpose(1, 2), tokens[:, 1:])

    torch.manual_seed(0)
    model = DistributedDataParallel(parts.language_model())
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.02)
    entries = {"model": model, "optimizer": optimizer}
    with raylaunch.State(entries, path=job.checkpoints, overhead=job.overhead) as state:
        loader = state.loader(Sentences(parts.sentences()), global_batch_size=8, micro_batch_size=2, collate_fn=pad)
        steps = loader.steps(no_sync=model, count=lambda tokens: (tokens[:, 1:] != -100).sum())
        for _ in state.epochs(3):
            for _, batches in steps:
                parts.backward(model, batches, loss)
                optimizer.step()
                optimizer.zero_grad()
    return model.module.state_dict()
