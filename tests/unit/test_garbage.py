"""A finalizer that parses source code can't break raylaunch's own parsing."""

from __future__ import annotations

import ast
import gc

from raylaunch._garbage import parse_source


class Garbage:
    def __init__(self):
        self.cycle = self

    def __del__(self):
        ast.parse("pass")


def test_a_collection_does_not_interrupt_the_parser():
    gc.collect()
    Garbage()
    assert len(parse_source("x = [1, 2]\n" * 1000).body) == 1000
    assert gc.isenabled()
