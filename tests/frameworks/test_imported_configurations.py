"""The usual libraries for configurations and logging follow the rule for imported objects."""

from __future__ import annotations

import subprocess
import sys

import pytest

pytestmark = pytest.mark.frameworks

CONFIG = """
import omegaconf, pydantic, yacs.config

class Settings(pydantic.BaseModel):
    pretrained: str | None = "imagenet.pt"
    labels: set[str] = {"cat", "dog", "cow"}

settings = Settings()
tree = omegaconf.OmegaConf.create({"pretrained": "imagenet.pt", "path": "models/${pretrained}"})
cfg = yacs.config.CfgNode({"MODEL": {"WIDTH": 4}})

def width():
    return cfg.MODEL.WIDTH
"""
PROGRAM = """
import io, warnings
import config, loguru, pytest
from config import cfg, settings, tree
from loguru import logger
from raylaunch._internal.core.pickling import pickled_call, serialization
from raylaunch._internal.options.run_options import Options
import multiprocessing

def load_and_call(data):
    with warnings.catch_warnings(record=True) as caught:
        call, _ = pickled_call.load(io.BytesIO(data))
    return call(), sum("global variable" in str(warning.message) for warning in caught)

def in_rank(function, *args):
    data = serialization.pack(Options(function, args=args, isolation="process")).data
    with multiprocessing.get_context("spawn").Pool(1) as pool:
        return pool.apply(load_and_call, (data,))

def has_own_objects():
    return cfg is config.cfg and settings is config.settings and tree is config.tree and logger is loguru.logger

def read_values():
    return settings.pretrained, tree.pretrained, cfg.MODEL.WIDTH

def follow_the_advice(values):
    from config import cfg

    cfg.merge_from_other_cfg(values)
    return config.width()

if __name__ == "__main__":
    logger.info(f"reading changes nothing: {cfg} {settings} {tree.path}")
    assert in_rank(has_own_objects) == (True, 0)

    settings.pretrained = tree.pretrained = None
    cfg.merge_from_list(["MODEL.WIDTH", 8])
    cfg.freeze()
    assert in_rank(read_values) == ((None, None, 8), 0)
    with pytest.raises(pickled_call.PayloadError, match="'cfg'"):
        in_rank(config.width)
    assert in_rank(follow_the_advice, cfg) == (8, 0)
"""


def test_changed_objects_are_copied_or_refused_with_advice_that_works(tmp_path):
    (tmp_path / "config.py").write_text(CONFIG)
    (tmp_path / "main.py").write_text(PROGRAM)
    subprocess.run([sys.executable, "main.py"], cwd=tmp_path, check=True)
