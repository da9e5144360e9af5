"""Builds the settings for a forkserver that runs without an agent."""

from __future__ import annotations

import os
from dataclasses import replace

from raylaunch._internal.core.protocol.commands import Process
from raylaunch._internal.core.protocol.config import WorkerConfig
from raylaunch._internal.core.protocol.rank_command import Entry, RankCommand
from raylaunch._internal.core.system.inheritance import Inheritance
from raylaunch._internal.core.system.procfs import start_time
from raylaunch._internal.options.timeouts import Timeouts
from tests.helpers.specs import make_spec

#: A timeout that even a busy machine doesn't reach.
SECONDS = 100.0


def config_for(directory, raylet, preload=(), entry=Entry.PROGRAM, **timeouts):
    return WorkerConfig(
        spec=replace(make_spec(), timeouts=Timeouts(**{"shutdown": 5.0, "start": SECONDS, **timeouts})),
        token="token",
        argv=(),
        inherited=Inheritance(),
        driver_node="node",
        driver_user=os.getuid(),
        env={},
        preload=preload,
        log_dir=str(directory.parent),
        command=RankCommand(entry, ""),
        directory=str(directory),
        host="127.0.0.1",
        raylet=Process(raylet, start_time(raylet)),
    )
