"""Plain DDP with AdamW, in the manner of nanoGPT."""

import argparse
import math
import os
import time

import torch
from torch.distributed import destroy_process_group, init_process_group
from torch.nn.parallel import DistributedDataParallel

from benchmarks.peers import write
from benchmarks.programs.first_step import record_first_step
from benchmarks.programs.model import GPT, load_blocks
from benchmarks.programs.steps import record_step
from benchmarks.work import note

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--output_dir", required=True)
parser.add_argument("--max_steps", type=int, default=100_000)
parser.add_argument("--save_steps", type=int, default=50)
parser.add_argument("--batch_size", type=int, default=8)
parser.add_argument("--learning_rate", type=float, default=6e-4)
parser.add_argument("--compile", action="store_true")
parser.add_argument("--record_steps", action="store_true", help="record the restored step, all steps and all saves")
args = parser.parse_args()
if not args.record_steps:
    record_first_step(args.output_dir)

init_process_group(backend="gloo")
rank = int(os.environ["RANK"])
os.makedirs(args.output_dir, exist_ok=True)
checkpoint_path = os.path.join(args.output_dir, "ckpt.pt")

blocks = load_blocks()
model = GPT()
optimizer = torch.optim.AdamW(model.parameters(), lr=args.learning_rate, betas=(0.9, 0.95), weight_decay=0.1)
done = 0
if os.path.exists(checkpoint_path):
    checkpoint = torch.load(checkpoint_path, map_location="cpu")
    model.load_state_dict(checkpoint["model"])
    optimizer.load_state_dict(checkpoint["optimizer"])
    done = checkpoint["step"]
torch.manual_seed(1337 + done + rank)
ddp_model = DistributedDataParallel(model)
if args.compile:
    ddp_model = torch.compile(ddp_model)
if args.record_steps:
    note(args.output_dir, step=done)

for step in range(done + 1, args.max_steps + 1):
    started = time.time()
    for group in optimizer.param_groups:
        group["lr"] = args.learning_rate * (1 + math.cos(math.pi * step / args.max_steps)) / 2
    loss = ddp_model(blocks[torch.randint(len(blocks), (args.batch_size,))])
    loss.backward()
    torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    optimizer.step()
    optimizer.zero_grad(set_to_none=True)
    if args.record_steps:
        record_step(args.output_dir, step)
    if rank == 0 and step % args.save_steps == 0:
        if args.record_steps:
            write(os.path.join(args.output_dir, "saving.json"), time.monotonic())
        print(f"step {step}: loss {loss.item():.4f}, time {(time.time() - started) * 1000:.0f} ms")
        checkpoint = {"model": model.state_dict(), "optimizer": optimizer.state_dict(), "step": step}
        torch.save(checkpoint, f"{checkpoint_path}.tmp")
        os.replace(f"{checkpoint_path}.tmp", checkpoint_path)

destroy_process_group()
