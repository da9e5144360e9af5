"""Small trainings with Transformers' Trainer, which fail at chosen events. test_trainer.py runs them."""

from __future__ import annotations

import contextlib
import os
import types
from pathlib import Path
from typing import Any

import torch
from accelerate import DistributedType, ParallelismConfig, PartialState
from torch.distributed.tensor import DTensor
from transformers import (
    EarlyStoppingCallback,
    GPT2Config,
    GPT2LMHeadModel,
    PrinterCallback,
    Trainer,
    TrainerCallback,
    TrainingArguments,
)
from transformers.trainer_callback import ExportableState

import raylaunch
from raylaunch._internal.core.rank.current import step_loop
from raylaunch.integrations import transformers as integration
from raylaunch.integrations._resume_trainer import patch_trainer
from raylaunch.integrations.transformers import _support
from raylaunch.state._saving import micro_batch_limit, pacing, schedule
from raylaunch.state._saving.checkpoints.checksums import BLOCK_BYTES
from tests.frameworks.programs.training import skip_deepspeed_compilation

#: The logged values that depend on the clock.
TIMES = ("runtime", "per_second", "preparation_time")


class Failure(Exception):
    pass


class Failures(TrainerCallback):
    """Raises `Failure` once at each of the given pairs of an event and a step, and notes the steps that it sees."""

    def __init__(self, folder: Path, failures: list[tuple[str, int]]) -> None:
        self.folder = folder
        self.failures = failures
        self.steps: list[int] = []
        for event in ("on_epoch_begin", "on_optimizer_step", "on_prediction_step", "on_epoch_end", "on_train_end"):
            setattr(self, event, lambda _args, state, *_, event=event, **__: self.fail(event, state.global_step))

    def fail(self, event: str, step: int) -> None:
        marker = self.folder / f"failed-{event}-{step}-{os.environ['RANK']}"
        if (event, step) in self.failures and not marker.exists():
            marker.touch()
            raise Failure

    def on_step_begin(self, _args: Any, state: Any, *_: Any, **__: Any) -> None:
        self.steps.append(state.global_step)

    def on_save(self, args: Any, state: Any, *_: Any, **__: Any) -> None:
        try:
            self.fail("on_save", state.global_step)
        except Failure:  # Leave the checkpoint as a killed process would.
            if args.process_index == 0:
                Path(args.output_dir, f"checkpoint-{state.global_step}", "trainer_state.json").write_text("{")
            raise


class Counter(TrainerCallback, ExportableState):
    """A user's callback, which counts the events that a resume might repeat."""

    def __init__(self) -> None:
        self.events = 0

    def on_step_begin(self, *_: Any, **__: Any) -> None:
        self.events += 1

    on_train_begin = on_epoch_begin = on_epoch_end = on_evaluate = on_step_begin

    def state(self) -> dict[str, Any]:
        return {"args": {}, "attributes": {"events": self.events}}


class Leave(TrainerCallback):
    """Saves and stops at a step, as a callback with a limit on time does."""

    def __init__(self, step: int | None) -> None:
        self.step = step

    def on_step_end(self, _args: Any, state: Any, control: Any, **_: Any) -> None:
        if state.global_step == self.step:
            control.should_save = True
            control.should_training_stop = True


class StopAtEvent(TrainerCallback):
    """Stops at a hook's first call after a step, without asking for a checkpoint."""

    def __init__(self, event: str) -> None:
        setattr(self, event, self.stop)

    def stop(self, _args: Any, state: Any, control: Any, **_: Any) -> None:
        control.should_training_stop = state.global_step > 0


class PlannedChange(TrainerCallback):
    """Does what the agent does before a drain, in the middle of a step."""

    def __init__(self, step: int) -> None:
        self.step = step
        self.loop = step_loop(raylaunch.get_context()._control_page)
        self.loop._is_child = False  # These ranks are started by multiprocessing.

    def on_optimizer_step(self, _args: Any, state: Any, *_: Any, **__: Any) -> None:
        if state.global_step == self.step:
            self.loop.page.leaves = 1
            self.loop.page.notice = 1


class Stream(torch.utils.data.IterableDataset):
    def __init__(self, samples: list[Any]) -> None:
        self.samples = samples

    def __iter__(self) -> Any:
        return iter(self.samples)


class Halving:
    def __init__(self, optimizer: torch.optim.Optimizer) -> None:
        self.optimizer = optimizer

    def step(self) -> None:
        self.optimizer.param_groups[0]["lr"] /= 2

    def get_last_lr(self) -> list[float]:
        return [self.optimizer.param_groups[0]["lr"]]


class HalvingWithEmptyState(Halving):
    state_dict = load_state_dict = lambda *_: None


class OwnLoading(Trainer):
    def _load_optimizer_and_scheduler(self, checkpoint: str | None) -> None:
        super()._load_optimizer_and_scheduler(checkpoint)


class OwnGeneratorLoading(Trainer):
    def _load_rng_state(self, checkpoint: str) -> None:
        torch.set_rng_state(torch.load(f"{checkpoint}/rng_state.pth", weights_only=False)["cpu"])


class OwnTrain(Trainer):
    def train(self, *arguments: Any, **keywords: Any) -> Any:
        self.args.learning_rate /= 2  # The weights reveal a second call.
        return super().train(*arguments, **keywords)


class LateSeed(Trainer):
    def train(self, *arguments: Any, **keywords: Any) -> Any:
        torch.manual_seed(7)
        self.get_train_dataloader()
        return super().train(*arguments, **keywords)


class RandomLoader(Trainer):
    def get_train_dataloader(self) -> Any:
        torch.rand(1)
        return super().get_train_dataloader()


class ReversingLoader(Trainer):
    def get_train_dataloader(self) -> Any:
        self.train_dataset.reverse()
        return torch.utils.data.DataLoader(self.train_dataset, batch_size=2, collate_fn=self.data_collator)


class Shrink(TrainerCallback):
    def on_epoch_end(self, *_: Any, train_dataloader: Any, **__: Any) -> None:
        del train_dataloader.dataset[4:]


class KeepsGenerator(TrainerCallback):
    """Adds a value that can't be pickled to the `TrainerState` of rank 1."""

    def on_train_begin(self, args: Any, state: Any, *_: Any, **__: Any) -> None:
        if args.process_index == 1:
            state.rates = (rate for rate in ())


class UnwritableOptimizer(OwnLoading):
    def _save_optimizer_and_scheduler(self, output_dir: str) -> None:
        if self.args.should_save:
            raise OSError("the disk is full")


def samples(count: int) -> list[dict[str, list[int]]]:
    """Return sequences whose first token is their number."""
    tokens = torch.randint(64, (count, 5), generator=torch.Generator().manual_seed(count)).tolist()
    return [{"input_ids": [number, *row], "labels": [number, *row]} for number, row in enumerate(tokens)]


def language_model(dropout: float = 0.1) -> GPT2LMHeadModel:
    """Return a tiny model with tied weights."""
    torch.manual_seed(0)
    sizes = {"vocab_size": 64, "n_positions": 8, "n_embd": 8, "n_layer": 1, "n_head": 1}
    dropouts = dict.fromkeys(("resid_pdrop", "embd_pdrop", "attn_pdrop"), dropout)
    return GPT2LMHeadModel(GPT2Config(**sizes, **dropouts, bos_token_id=0, eos_token_id=0))


def make_trainer(folder: Path, *, kind: str, length: int, dropout: float, arguments: dict[str, Any]) -> Trainer:
    arguments = {
        "output_dir": str(folder / "out"),
        "per_device_train_batch_size": 2,
        "num_train_epochs": 2,
        "learning_rate": 0.05,
        "logging_steps": 3,
        "save_strategy": "no",
        "use_cpu": True,
        "report_to": "none",
        "disable_tqdm": True,
        **arguments,
    }
    model = language_model(dropout)
    if "deepspeed" in arguments:
        skip_deepspeed_compilation()
        os.environ.pop("ACCELERATE_USE_CPU", None)  # With this variable, Accelerate ignores DeepSpeed.
    if "parallelism_config" in arguments:
        arguments["parallelism_config"] = ParallelismConfig(**arguments["parallelism_config"])
    if kind == "large":  # The middle of a checkpoint then has only tensors, which `State.peek` doesn't read.
        model.register_buffer("ballast", torch.zeros(5 * BLOCK_BYTES, dtype=torch.uint8))
    if kind == "dpo":
        return dpo_trainer(model, length, arguments)
    if kind == "new_token":
        model = with_new_token(model, folder / "pretrained")
    if kind == "qlora":
        model = qlora_model(folder / "pretrained")
    if kind == "metric":
        import torchmetrics

        model.mean = torchmetrics.MeanMetric()
        model.lm_head.register_forward_hook(lambda _, __, logits: logits * (1 + running_mean(model.mean, logits)))
    if kind == "sft":
        return sft_trainer(reloaded(model, folder / "base"), samples(length), arguments)
    data = Stream(samples(length)) if kind in ("stream", "random_stream") else samples(length)
    options: dict[str, Any] = {"args": TrainingArguments(**arguments), "train_dataset": data}
    model = prepare_fsdp(model, options["args"])
    options["eval_dataset"] = samples(4)
    if kind == "own_optimizer":  # Only the optimizer knows the rate.
        optimizer = torch.optim.AdamW(model.parameters(), lr=arguments.pop("learning_rate"))
        return OwnLoading(model, TrainingArguments(**arguments), train_dataset=data, optimizers=(optimizer, None))
    if kind.startswith(("no_state_dict", "empty_schedule")):
        optimizer = torch.optim.AdamW(model.parameters())
        scheduler = Halving(optimizer) if kind.startswith("no_state_dict") else HalvingWithEmptyState(optimizer)
        trainer_class = OwnLoading if kind.endswith("_in_fallback") else Trainer
        return trainer_class(model, **options, optimizers=(optimizer, scheduler))
    if kind == "model_init":
        return Trainer(model_init=lambda: language_model(dropout), **options)
    subclasses = {"own_loading": OwnLoading, "own_generator_loading": OwnGeneratorLoading, "own_train": OwnTrain}
    subclasses |= {"late_seed": LateSeed, "random_loader": RandomLoader, "random_stream": RandomLoader}
    subclasses |= {"unwritable_optimizer": UnwritableOptimizer}
    subclasses |= {"own_loader": ReversingLoader, "own_loader_and_model_init": ReversingLoader}
    trainer = subclasses.get(kind, Trainer)(model, **options)
    if kind == "random_loader":
        torch.manual_seed(7)
    if kind == "unpicklable":
        trainer.add_callback(KeepsGenerator())
    if kind == "shrinking":
        trainer.add_callback(Shrink())
    if kind in ("late_model_init", "own_loader_and_model_init"):
        trainer.model_init = lambda: GPT2LMHeadModel(model.config)
        trainer.args.seed = 7
    if kind == "scaler":  # Accelerate creates a scaler only for GPUs.
        trainer.accelerator.scaler = torch.amp.GradScaler("cpu", growth_interval=2)
        trainer.accelerator.native_amp = True
        trainer.accelerator.unscale_gradients = lambda: trainer.accelerator.scaler.unscale_(trainer.optimizer.optimizer)
    assert trainer.is_fsdp_enabled == ("fsdp" in arguments)
    assert trainer.is_deepspeed_enabled == ("deepspeed" in arguments)
    if trainer.is_fsdp_enabled and trainer.args.fsdp_config.get("cpu_offload"):
        trainer.accelerator.state.fsdp_plugin.cpu_offload.pin_memory = False  # Pinning needs a GPU.
    if kind == "missing_name":
        _support.REQUIRED_ATTRIBUTES += ("a_name_of_another_version",)
    return trainer


def prepare_fsdp(model: Any, args: TrainingArguments) -> Any:
    """Make FSDP work on CPUs if the arguments ask for it, and return the model as a real recipe would load it."""
    if not args.fsdp:
        return model
    PartialState().distributed_type = DistributedType.MULTI_GPU  # Otherwise, Accelerate ignores FSDP on CPUs.
    if not args.fsdp_config.get("cpu_ram_efficient_loading"):
        return model

    directory = Path(args.output_dir).with_name("pretrained")
    model.save_pretrained(directory)
    torch.distributed.barrier()
    os.environ["ACCELERATE_USE_FSDP"] = "true"  # Only the first rank of a node then gets the weights.
    return GPT2LMHeadModel.from_pretrained(directory)


def full_weights(trainer: Trainer) -> list[float]:
    """Return all weights of the model, however they are sharded."""
    parameters = list(trainer.model.parameters())
    with contextlib.ExitStack() as stack:
        if trainer.is_deepspeed_enabled:
            import deepspeed

            stack.enter_context(deepspeed.zero.GatheredParameters(parameters))
        tensors = [tensor.full_tensor() if isinstance(tensor, DTensor) else tensor for tensor in parameters]
        return torch.cat([tensor.flatten() for tensor in tensors]).tolist()


def running_mean(metric: Any, values: torch.Tensor) -> float:
    metric.update(values.detach().abs())
    return metric.compute().item()


def reloaded(model: Any, directory: Path, **options: Any) -> Any:
    model.save_pretrained(directory)  # Only rank 0 writes.
    if torch.distributed.is_initialized():
        torch.distributed.barrier()
    return GPT2LMHeadModel.from_pretrained(directory, **options)


def with_new_token(model: Any, directory: Path) -> Any:
    """Return a LoRA model with a frozen row of embeddings and a frozen layer that differ in each process."""
    from peft import LoraConfig, get_peft_model

    torch.seed()
    model = reloaded(model, directory, n_layer=2)
    model.resize_token_embeddings(65, mean_resizing=False)
    return get_peft_model(model, LoraConfig(r=2, fan_in_fan_out=True))


def qlora_model(directory: Path) -> Any:
    from peft import LoraConfig, get_peft_model
    from transformers import BitsAndBytesConfig

    model = GPT2LMHeadModel(GPT2Config(vocab_size=64, n_positions=8, n_embd=64, n_layer=1, n_head=1))
    config = BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4", bnb_4bit_use_double_quant=True)
    model = reloaded(model, directory, quantization_config=config)
    return get_peft_model(model, LoraConfig(r=32))


def tokenizer() -> Any:
    from tokenizers import Tokenizer, models, pre_tokenizers
    from transformers import PreTrainedTokenizerFast

    words = Tokenizer(models.WordLevel({str(number): number for number in range(64)}, unk_token="0"))
    words.pre_tokenizer = pre_tokenizers.Whitespace()
    return PreTrainedTokenizerFast(tokenizer_object=words, eos_token="0", pad_token="0")


def dpo_trainer(model: Any, length: int, arguments: dict[str, Any]) -> Trainer:
    """Return TRL's trainer with a reference model that follows the training."""
    from datasets import Dataset
    from trl import DPOConfig, DPOTrainer

    args = DPOConfig(**arguments, bf16=False, sync_ref_model=True, ref_model_sync_steps=1)
    data = Dataset.from_list([{"prompt": "1", "chosen": " 2 2", "rejected": " 3 3"}] * length)
    return DPOTrainer(model, language_model(), args=args, train_dataset=data, processing_class=tokenizer())


def sft_trainer(model: Any, data: list[Any], arguments: dict[str, Any]) -> Trainer:
    """Return TRL's trainer with LoRA, and with a module that is trained in full."""
    from datasets import Dataset
    from peft import LoraConfig
    from trl import SFTConfig, SFTTrainer

    args = SFTConfig(**arguments)
    return SFTTrainer(
        prepare_fsdp(model, args),
        args=args,
        train_dataset=Dataset.from_list(data),
        processing_class=tokenizer(),
        peft_config=LoraConfig(r=2, fan_in_fan_out=True, lora_dropout=0.1, modules_to_save=["ln_f"]),
    )


def run(
    folder: Path,
    *,
    plain: bool = False,
    resume_trainer: bool = False,
    kind: str = "",
    length: int = 18,
    corrects_label: bool = False,
    dropout: float = 0.1,
    failures: list[tuple[str, int]] | None = None,
    patience: int = 0,
    leave_at: int | None = None,
    stop_event: str | None = None,
    notice_at: int | None = None,
    calls: int = 1,
    fitting_samples: int | None = None,
    retry_options: dict[str, Any] | None = None,
    step_seconds: float | None = None,
    resume: Any = None,
    options: dict[str, Any] | None = None,
    **arguments: Any,
) -> dict[str, Any] | None:
    """Train with `train`, or with `trainer.train` if `plain`. Return what a user would compare, or None.

    With `retry_options`, an error of a first call is caught, and the further calls get these options.
    """
    folder.mkdir(exist_ok=True)
    options = {"overhead": "every_step", **(options or {})}
    trainer = make_trainer(folder, kind=kind, length=length, dropout=dropout, arguments=arguments)
    if corrects_label:
        trainer.train_dataset[7]["labels"][2] ^= 1
    if resume_trainer:
        patch_trainer()
    trainer.remove_callback(PrinterCallback)
    watcher = Failures(folder, failures or [])
    counter = Counter()
    stopping = EarlyStoppingCallback(patience, early_stopping_threshold=10.0)
    for callback in [counter, Leave(leave_at), watcher] + [stopping] * bool(patience):
        trainer.add_callback(callback)
    if stop_event is not None:
        trainer.add_callback(StopAtEvent(stop_event))
        trainer.add_callback(PrinterCallback)  # This callback changes the summary that later callbacks receive.
    if notice_at is not None:
        trainer.add_callback(PlannedChange(notice_at))
    if step_seconds is not None:
        # On this clock, each checkpoint of the fallback takes as long as a step. The other ranks' clocks run slower.
        def age() -> float:
            saves = len(list(folder.glob("out/_raylaunch-fallback/checkpoint-*")))
            return (trainer.state.global_step + saves) * step_seconds / (1 + trainer.args.process_index)

        pacing.time = schedule.time = types.SimpleNamespace(monotonic=age)

    def note_samples(module: Any, _args: Any, inputs: dict[str, Any]) -> None:
        if module.training:
            if fitting_samples is not None and len(inputs["input_ids"]) > fitting_samples:
                micro_batch_limit._RESTART_SECONDS = 0
                raise torch.OutOfMemoryError("CUDA out of memory.")
            with (folder / "samples").open("a") as file:
                file.writelines(f"{trainer.state.global_step} {row[0]}\n" for row in inputs["input_ids"].tolist())

    trainer.model.register_forward_pre_hook(note_samples, with_kwargs=True)
    if retry_options is not None:
        with contextlib.suppress(Failure, raylaunch.StateError):
            trainer.train(resume) if plain else integration.train(trainer, resume, **options)
        options |= retry_options
    try:
        for _ in range(calls):
            output = trainer.train(resume) if plain else integration.train(trainer, resume, **options)
    except Failure:
        return None
    except raylaunch.PlannedExit:
        return {"left_at": trainer.state.global_step}
    state = trainer.state
    scaler = trainer.accelerator.scaler
    return {
        "steps": watcher.steps,
        "weights": full_weights(trainer),
        "log": [{key: value for key, value in entry.items() if not key.endswith(TIMES)} for entry in state.log_history],
        "train_loss": output.training_loss,
        "counts": (output.global_step, state.max_steps, state.num_input_tokens_seen, state.epoch),
        "best": (state.best_metric, Path(state.best_model_checkpoint or "").name),
        "patience": stopping.early_stopping_patience_counter,
        "events": counter.events,
        "scale": scaler and scaler.get_scale(),
    }
