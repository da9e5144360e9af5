"""The transformer of `benchmarks.transformer` as a script, either with State or with checkpoints at the same cost."""

import argparse
from functools import partial

from torch.distributed import init_process_group

from benchmarks.peers import Order
from benchmarks.transformer import train
from benchmarks.work import note

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--output_dir", required=True)
args = parser.parse_args()

init_process_group(backend="gloo")
train(Order.load(args.output_dir), note=partial(note, args.output_dir))
