"""Saves and restores the states of torchmetrics' metrics, which a state dict omits. Both integrations use this module.

Each rank has its own states, and a state may be a growing list of tensors. So a rank saves each metric as plain bytes.
"""

from __future__ import annotations

import collections
import io
import sys
from collections.abc import Iterable, Mapping
from typing import Any

import torch

from raylaunch.integrations._common import warn_once
from raylaunch.state._framework import make_name_unwrapper

#: The attributes of `Metric`, `Running` and `MinMaxMetric` that `metric_state` omits (torchmetrics 1.9).
_FURTHER_ATTRIBUTES = ("_update_count", "_num_vals_seen", "min_val", "max_val")


def find_metrics(model: torch.nn.Module, owners: Iterable[Any]) -> dict[str, Any]:
    """Return the metrics in a model and in the attributes of other objects, such as callbacks, by name."""
    torchmetrics = sys.modules.get("torchmetrics")
    if torchmetrics is None:
        return {}

    roots = {"model": model}
    counts: collections.Counter[str] = collections.Counter()
    for owner in owners:
        class_name = type(owner).__name__
        for name, value in vars(owner).items():
            if isinstance(value, (torchmetrics.Metric, torchmetrics.MetricCollection)):
                roots[f"{class_name}[{counts[class_name]}].{name}"] = value
        counts[class_name] += 1

    metrics = {}
    for key, root in roots.items():
        unwrap_name = make_name_unwrapper(root)
        for name, module in root.named_modules():
            if isinstance(module, torchmetrics.Metric):
                metrics[f"{key}.{unwrap_name(name)}".rstrip(".")] = module
    return metrics


def save_metrics(metrics: Mapping[str, Any]) -> dict[str, bytes]:
    """Return this rank's states of the metrics."""
    states = {}
    for key, metric in metrics.items():
        attributes = {name: getattr(metric, name) for name in _FURTHER_ATTRIBUTES if hasattr(metric, name)}
        stream = io.BytesIO()
        torch.save(metric.metric_state | attributes, stream)
        states[key] = stream.getvalue()
    return states


def load_metrics(metrics: Mapping[str, Any], states: Mapping[str, bytes], *, is_resized: bool) -> None:
    """Restore the result of `save_metrics`. At another world size, State gives rank 0's result to all ranks."""
    for key, state in states.items():
        if key not in metrics:
            warn_once(f"the metric {key} isn't restored. Create it before training begins", topic="missing metric")
            continue

        metric = metrics[key]
        attributes = torch.load(io.BytesIO(state), map_location=metric.device, weights_only=False, mmap=False)
        vars(metric).update(attributes, _computed=None)  # `compute` caches its result in this attribute.
        if is_resized and metric.update_called:
            warn_once(
                f"the world size has changed, so all ranks continue the metric {key} from rank 0's state. Until the"
                " metric is reset, it omits the earlier values of the other ranks",
                topic="resized metric",
            )
