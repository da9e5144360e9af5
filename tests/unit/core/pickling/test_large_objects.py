"""The check of a large object does limited work, takes the same sample in each process, and finds changed settings."""

from __future__ import annotations

import collections
import dataclasses
import gc
import json
import os
import random
import subprocess
import sys
import types
from unittest import mock

import numpy as np
import pytest
import torch

from raylaunch._internal.core.pickling import serialization
from raylaunch._internal.core.pickling.fingerprints import complete_fingerprint, fingerprint
from raylaunch._internal.options.run_options import Options

MAX_WORK = 5000


@dataclasses.dataclass(eq=False)
class Node:
    value: object
    links: object = None


def words(count):
    return {f"word {number}" for number in range(count)}


def tree(depth):
    return Node(depth, [tree(depth - 1), tree(depth - 1)] if depth else None)


def chain():
    head = None
    for number in range(2000):
        head = [number, head]
    return head


def graph():
    nodes = [Node(number) for number in range(300)]
    for number, node in enumerate(nodes):
        node.links = {nodes[(number * factor + 1) % 300] for factor in (2, 3, 5)}
    return nodes


SHAPES = {
    "records": lambda: [Node(number) for number in range(6000)],
    "nested_records": lambda: [{word: [number] for word in words(4)} for number in range(3000)],
    "set": lambda: words(10_000),
    "set_of_mixed_keys": lambda: words(5000) | {None, 1, frozenset("ab"), frozenset("bc")},
    "dictionary_in_the_order_of_a_set": lambda: {word: [word] for word in words(10_000)},
    "ordered_dictionary": lambda: collections.OrderedDict.fromkeys(range(6000)),
    "many_short_lists": lambda: {word: [Node(word) for _ in range(90)] for word in words(90)},
    "tree": lambda: tree(11),
    "chain": chain,
    "graph_with_sets": graph,
    "small_arrays": lambda: [np.full(2, number) for number in range(6000)],
    "strided_array": lambda: np.broadcast_to(np.arange(3), (10**10, 3)),
    "text": lambda: "\ud800 text" * 4_000_000,
}


def make_index(data):
    return types.SimpleNamespace(data=data, options={"solver": types.SimpleNamespace(rates=[1, 2])})


def fingerprints_of_shapes(*, stack_depth=0):
    if stack_depth:
        return fingerprints_of_shapes(stack_depth=stack_depth - 1)
    return {name: fingerprint(make_index(make()), max_work=MAX_WORK) for name, make in SHAPES.items()}


@pytest.mark.slow
def test_other_hash_seeds_addresses_and_stacks_give_the_same_fingerprints():
    program = f"import json, {__name__} as test; print(json.dumps(test.fingerprints_of_shapes(stack_depth=300)))"
    variables = {**os.environ, "PYTHONHASHSEED": "12345", "PYTHONPATH": os.pathsep.join(sys.path)}
    other = json.loads(subprocess.check_output([sys.executable, "-c", program], env=variables))
    assert other == fingerprints_of_shapes()


@pytest.mark.parametrize("shape", SHAPES)
def test_a_changed_setting_beside_a_large_part_is_found(shape):
    index = make_index(SHAPES[shape]())
    before = fingerprint(index, max_work=MAX_WORK)
    index.options["solver"].rates[1] = 3
    assert fingerprint(index, max_work=MAX_WORK) != before


@pytest.mark.parametrize(
    ("shape", "change"),
    [
        ("records", list.pop),
        ("records", random.Random(0).shuffle),
        ("records", lambda records: [setattr(record, "links", 1) for record in records]),
        ("set", set.pop),
        ("dictionary_in_the_order_of_a_set", lambda table: [value.clear() for value in table.values()]),
        ("small_arrays", lambda arrays: [array.fill(0) for array in arrays]),
        ("strided_array", lambda array: array.base.fill(7)),
    ],
)
def test_another_length_or_a_change_of_all_items_is_found(shape, change):
    index = make_index(SHAPES[shape]())
    before = fingerprint(index, max_work=MAX_WORK)
    change(index.data)
    assert fingerprint(index, max_work=MAX_WORK) != before


def test_each_item_of_an_object_below_the_limit_counts():
    values = list(range(MAX_WORK - 100))
    before = fingerprint(values, max_work=MAX_WORK)
    values[1234] = None
    assert fingerprint(values, max_work=MAX_WORK) != before


def test_shared_parts_equal_separate_parts():
    shared = fingerprint([Node([1])] * 1500, max_work=MAX_WORK)
    assert fingerprint([Node([1]) for _ in range(1500)], max_work=MAX_WORK) == shared


@pytest.mark.parametrize(
    "change",
    [
        lambda index: index.data.insert(0, index.data.pop(1)),
        lambda index: index.labels.pop(),
        lambda index: index.means[-1].add_(1),
        lambda index: setattr(index, "transform", lambda image: -image),
    ],
)
def test_a_complete_fingerprint_of_a_long_pickle_finds_each_change(change):
    def make():
        paths = [f"images/{number}.jpg" for number in range(40_000)]
        return types.SimpleNamespace(data=paths, labels=words(9), means=torch.zeros(2**19), transform=lambda x: x)

    index = make()
    assert complete_fingerprint(index) == complete_fingerprint(make()) != fingerprint(index)
    change(index)
    assert complete_fingerprint(index) != complete_fingerprint(make())


CATALOG = """
reductions = []
class Row:
    def __reduce__(self):
        reductions.append(1)
        return Row, ()
class Index:
    def __init__(self): self.rows = [Row() for _ in range(100_000)]
    def describe(self): return len(self.rows)
index = Index()
def train(): return index.rows
"""


def test_a_launch_looks_at_only_a_sample_of_the_records(tmp_path, monkeypatch):
    catalog = types.ModuleType("catalog")
    catalog.__file__ = str(tmp_path / "catalog.py")
    monkeypatch.setitem(sys.modules, "catalog", catalog)
    (tmp_path / "catalog.py").write_text(CATALOG)
    exec(compile(CATALOG, catalog.__file__, "exec"), vars(catalog))

    catalog.index.describe()
    with mock.patch.object(gc, "get_referents", wraps=gc.get_referents) as search:
        serialization.pack(Options(catalog.train, isolation="process"))
    assert 0 < search.call_count < 10_000
    assert 0 < len(catalog.reductions) < 1000
