"""Keeps a rank of `check_resume` from replacing the files of a real training, and notices its exports (ADR 22)."""

from __future__ import annotations

import builtins
import functools
import importlib.util
import io
import os
from collections.abc import Callable
from typing import Any

import torch

from raylaunch.integrations._calls import redirect_during_check


def watch_files(*, protects_before: float, on_export: Callable[[str, object], None]) -> None:
    """Replace the functions that write files, until this process exits.

    Args:
        protects_before: A Unix time. A write that would replace an older file goes to a temporary file instead.
        on_export: Receives the file's name and the object for each call of `torch.save` or of safetensors.
    """

    def is_protected(file: Any) -> bool:
        is_existing_file = isinstance(file, (str, os.PathLike)) and os.path.isfile(file)
        return is_existing_file and os.path.getmtime(file) < protects_before

    def divert(file: Any) -> Any:
        return os.path.join(redirect_during_check(file), os.path.basename(file)) if is_protected(file) else file

    def open_file(original: Callable[..., Any], file: Any, mode: str = "r", *args: Any, **kwargs: Any) -> Any:
        return original(divert(file) if "w" in mode else file, mode, *args, **kwargs)

    def rename(original: Callable[..., None], src: Any, dst: Any, **kwargs: Any) -> None:
        if not is_protected(dst):
            original(src, dst, **kwargs)
        elif not is_protected(src):
            os.remove(src)  # A rename can't reach the temporary directory if that is on another file system.

    def save(original: Callable[..., None], obj: object, f: Any, *args: Any, **kwargs: Any) -> None:
        original(obj, divert(f), *args, **kwargs)
        path = f if isinstance(f, (str, os.PathLike)) else getattr(f, "name", None)
        if isinstance(path, (str, os.PathLike)):  # torch also saves into a buffer, whenever a tensor is pickled.
            on_export(os.path.basename(path), obj)

    def serialize_file(original: Callable[..., None], data: object, filename: Any, *args: Any, **kwargs: Any) -> None:
        target = divert(filename)
        original(data, target, *args, **kwargs)
        on_export(os.path.basename(filename), importlib.import_module("safetensors.torch").load_file(target))

    patches: list[tuple[Any, str, Callable[..., Any]]] = [
        (builtins, "open", open_file),
        (io, "open", open_file),
        (os, "rename", rename),
        (os, "replace", rename),
        (torch, "save", save),
    ]
    if importlib.util.find_spec("safetensors"):
        # Libraries have imported `save_file` by its name, but it looks this function up in each call (safetensors 0.8).
        modules = map(importlib.import_module, ["safetensors.torch", "safetensors.numpy"])
        patches += [(module, "serialize_file", serialize_file) for module in modules]
    for module, name, replacement in patches:
        original = getattr(module, name)
        setattr(module, name, functools.wraps(original)(functools.partial(replacement, original)))
