"""Chooses the frozen weights of a PEFT model that both integrations leave out by default.

A checkpoint without these weights loads only if a later process builds the same values. But a frozen weight may be
random, like a pooler that the pretrained files lack, or the embedding of a new token. So only the pretrained stacks of
layers and the unresized embeddings are left out, which are nearly all of a large model.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from typing import Any

from torch import nn

from raylaunch.state._framework import make_name_unwrapper

#: Transformers 5.23 sets this attribute on each parameter that it loads from a file. Without it, more is saved.
_LOADED_FLAG = "_is_hf_initialized"
#: These values of `init_lora_weights` leave the base unchanged. Others, such as PiSSA, may not repeat their result.
_PLAIN_INITIALIZATIONS = (True, False, "gaussian", "eva", "orthogonal")


def pretrained_keys(model: nn.Module) -> list[str]:
    """Return what `skip_frozen="auto"` means for the entry "model"."""
    loaded_ids = set()
    for base in filter(_is_fixed_base, model.modules()):
        stacks = [module for module in base.modules() if isinstance(module, nn.ModuleList)]
        for part in (*stacks, *_unresized_embeddings(base)):
            loaded_ids |= {id(parameter) for parameter in part.parameters() if _is_loaded(parameter)}
    unwrap_name = make_name_unwrapper(model)

    def find_keys(module: nn.Module, prefix: str) -> Iterator[str]:
        parameter_ids = {id(parameter) for parameter in module.parameters()}
        if parameter_ids and parameter_ids <= loaded_ids:
            yield f"model.{unwrap_name(prefix)}".rstrip(".")
        else:
            for name, child in module.named_children():
                yield from find_keys(child, prefix=f"{prefix}{name}.")

    return list(find_keys(model, prefix=""))


def _is_fixed_base(module: nn.Module) -> bool:
    """Return whether PEFT trains a module. A completely frozen model may be a moving average, which must be saved."""
    # Prompt tuning keeps its configuration only in the `PeftModel`, where it is a property.
    has_config = "peft_config" in vars(module) or hasattr(type(module), "peft_config")
    configs: Any = module.peft_config if has_config else None
    if not isinstance(configs, dict):
        return False
    initializations = [getattr(config, "init_lora_weights", True) for config in configs.values()]
    is_unchanged = all(initialization in _PLAIN_INITIALIZATIONS for initialization in initializations)
    return is_unchanged and any(parameter.requires_grad for parameter in module.parameters())


def _is_loaded(parameter: nn.Parameter) -> bool:
    # Sharding and quantization replace a parameter with an object of another type, which loses the flag.
    return getattr(parameter, _LOADED_FLAG, type(parameter) is not nn.Parameter)


def _unresized_embeddings(base: nn.Module) -> list[nn.Module]:
    """Return the token embeddings and the output layer, if the pretrained files show that their size is unchanged."""
    try:
        model_class = sys.modules["transformers"].PreTrainedModel
        model: Any = next(module for module in base.modules() if isinstance(module, model_class))
        pretrained = type(model.config).from_pretrained(model.name_or_path, local_files_only=True)
        is_resized = pretrained.get_text_config().vocab_size != model.config.get_text_config().vocab_size
        layers = [model.get_input_embeddings(), model.get_output_embeddings()]
    except (KeyError, StopIteration, AttributeError, NotImplementedError, OSError, ValueError):
        return []  # The model isn't from `from_pretrained`, its files are gone, or it has no tokens.
    return [] if is_resized else [layer for layer in layers if layer is not None]
