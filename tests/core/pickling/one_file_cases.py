"""A driver's script whose ranks are plain interpreters, without a cluster. Prints each case's error, or null."""

import abc
import dataclasses
import enum
import functools
import json
import multiprocessing
import pickle
import subprocess
import sys
import threading
import traceback
import typing

import cloudpickle

SPAWN = multiprocessing.get_context("spawn")
RANK = """
import sys, cloudpickle
from raylaunch.core.pickling import main_module, pickled_call
from raylaunch.core.rank import cpu_pickler
from raylaunch.core.rank import function_rank
main_module.SPAWN_LIMIT = 100_000
call, _ = pickled_call.load(sys.stdin.buffer)
dumps = lambda value: cpu_pickler.dumps(cloudpickle, value)
ending, value, error = function_rank.run_function(call, dumps=dumps)
print(ending.traceback, file=sys.stderr)
sys.stdout.buffer.write(error or dumps(value))
"""


def pack(function, *args):
    from raylaunch.core.pickling import serialization
    from raylaunch.options import RunOptions

    return serialization.pack(RunOptions(function, args=args), "process")


def execute(packed):
    """Return the call's value or exception."""
    return pickle.loads(subprocess.run([sys.executable, "-c", RANK], input=packed.data, stdout=-1, check=True).stdout)


def in_rank(function, *args):
    return execute(pack(function, *args))


SCALE = 1
LOCK = None
UNSET = object()
OPTIONS = {}


def activation(x):
    return x


class Net:
    def __init__(self):
        self.activation = activation

    def scale(self):
        return SCALE

    def lock(self):
        return LOCK


class DivergedError(Exception):
    def scale(self):
        return SCALE


def case_returned_objects_leave_the_drivers_definitions_alone():
    global SCALE

    class Local:
        def scale(self):
            return SCALE

    def train(pickled):
        global LOCK
        LOCK = threading.Lock()
        return Net(), Local(), pickle.loads(pickled)

    def fail():
        raise DivergedError

    class BehindReference(Local):
        def scale(self):
            return SCALE

    net, *others = *in_rank(train, cloudpickle.dumps(BehindReference())), in_rank(fail)
    SCALE = 2
    assert [one.scale() for one in (net, *others)] == [2] * 4
    assert net.activation is activation
    assert in_rank(lambda old: (len(pickle.dumps((old, Net()))) > 0, Net().scale()), net) == (True, 2)


def case_a_returned_closure_has_the_ranks_state():
    seen = []
    assert in_rank(lambda note: note(1) and note, lambda x: seen.append(x) or seen)(2) == [1, 2]


WEIGHT = 0


def predict(x):
    return weight() * activation(x)


def weight():
    return WEIGHT


def case_a_returned_function_has_the_ranks_variables():
    def train():
        global WEIGHT
        WEIGHT = 3
        return predict, lambda x: predict(x)

    assert [one(2) for one in in_rank(train)] == [6, 6]


TOUCHED = []


class Sized:
    nbytes = property(lambda _: TOUCHED.append("size") or 1)


PROXY = type("Proxy", (), {"__class__": property(lambda _: TOUCHED.append("class") or int)})()
SIZED = Sized()


def uses_a_proxy():
    return PROXY


def uses_a_size():
    return SIZED


def case_unused_variables_are_not_touched():
    pack(print)
    assert not TOUCHED


class Redefined:
    pass


def case_a_class_that_is_defined_again_during_the_run():
    packed, first = pack(Redefined), globals().pop("Redefined")
    globals()["Redefined"] = type("Redefined", (), {})
    assert type(execute(packed)) is first


class LoadsOnlyInTheRank:
    def __reduce__(self):
        return int, ("as a DDP model, which needs its process group",)


HUGE = bytes(2_000_000)
SEED = None


def seed(value):
    global SEED
    SEED = value


def look(unset=UNSET):
    return SEED, LOCK, unset is UNSET, MODE, Net().scale()


def use_huge():
    return len(HUGE)


def load(pickled):
    return type(pickle.loads(pickled)).__name__


def spawn_pool(pickled):
    global LOCK, MODEL, MODE
    LOCK, MODEL, MODE = threading.Lock(), LoadsOnlyInTheRank(), "set by the rank"
    DivergedError.writer = threading.Lock()
    with SPAWN.Pool(1, seed, (7,)) as pool:
        results = [pool.apply_async(*call) for call in ((look,), (load, (pickled,)), (use_huge,))]
        try:
            results[2].get(60)
        except NameError as error:
            return results[0].get(), results[1].get(), "HUGE" in str(error)


def case_a_spawned_process_gets_what_can_be_sent():
    found = in_rank(spawn_pool, pickle.dumps(Unmentioned()))
    assert found == ((7, None, True, "set by the rank", SCALE), "Unmentioned", True), found


class Child(SPAWN.Process):
    def run(self):
        sys.exit(activation(5))


def case_a_subclass_of_process():
    def train():
        child = Child()
        child.start()
        child.join()
        return child.exitcode

    assert in_rank(train) == 5


class Costly:
    pickled = 0

    def __reduce__(self):
        Costly.pickled += 1
        return Costly, ()


COSTLY = Costly()
DRIVERS_LOCK = threading.Lock()


class Unpicklable:
    lock = threading.Lock()


class Unmentioned(Net):
    options = OPTIONS

    class Kind(enum.Enum):
        ONE = 1

    @dataclasses.dataclass
    class Part:
        size: int = 1

    def unused(self):
        return HUGE, COSTLY, DRIVERS_LOCK, Unpicklable


def unmentioned():
    pass


class BehindReference:
    def size(self):
        return len(HUGE)


def case_definitions_that_the_call_does_not_mention():
    def train(saved, by_value, part):
        global SCALE
        SCALE, OPTIONS["set"] = 9, Net
        model, kind, function = pickle.loads(saved)
        assert (isinstance(model, Net), model.scale(), model.options) == (True, 9, {"set": Net})
        assert type(part) is model.Part
        return model, kind, function, pickle.loads(pickle.dumps(by_value)).size()

    def load_first(saved, by_value, part):
        return train(saved, pickle.loads(by_value), part)

    saved = pickle.dumps((Unmentioned(), Unmentioned.Kind.ONE, unmentioned))
    packed = pack(load_first, saved, cloudpickle.dumps(BehindReference()), Unmentioned.Part())
    assert (len(packed.data) < 1.1 * len(HUGE), Costly.pickled) == (True, 0)
    model, *others = execute(packed)
    assert (type(model), model.scale()) == (Unmentioned, SCALE)
    assert others == [Unmentioned.Kind.ONE, unmentioned, len(HUGE)]


Count = typing.NewType("Count", int)


@functools.lru_cache(maxsize=50)
def fibonacci(n: Count):
    return n if n < 2 else fibonacci(n - 1) + fibonacci(n - 2)


class Cached:
    @functools.cached_property
    def once(self):
        return object()

    @staticmethod
    @functools.cache
    def shared():
        return object()


def case_cached_functions():
    def train():
        one = Cached()
        same = one.once is one.once, one.shared() is one.shared(), pickle.loads(pickle.dumps(fibonacci)) is fibonacci
        return fibonacci(80), fibonacci.cache_info().maxsize, all(same), fibonacci

    assert in_rank(train) == (fibonacci(80), 50, True, fibonacci)


class Registered:
    kinds: typing.ClassVar = {}

    def __init_subclass__(cls):
        cls.kinds[cls.__name__] = cls


class Kind(Registered):
    pass


def case_a_base_class_that_registers_its_subclasses():
    assert in_rank(lambda kind: kind.kinds == {"Kind": kind}, Kind) is True


class ByName:
    def __reduce__(self):
        return "BY_NAME"


BY_NAME = ByName()


def case_an_object_that_is_pickled_by_its_name_blames_no_version():
    rank = subprocess.run([sys.executable, "-c", RANK], input=pack(print, BY_NAME).data, stderr=-1, check=False)
    assert b"into a module" in rank.stderr.splitlines()[-1]


def case_a_traceback_names_the_script():
    assert in_rank(lambda: [traceback.extract_stack()[-1].filename for _ in range(1)]) == [__file__]


class Annotated:
    rate: float
    net: Net

    @functools.cache  # noqa: B019
    def cached(self, net: Net) -> float:
        return 0.5


class AbstractAnnotated(Annotated, abc.ABC):
    @functools.cache  # noqa: B019
    def cached(self, net: Net) -> float:
        return 1.5


def case_annotations_reach_the_rank():
    def train():
        assert typing.get_type_hints(Annotated) == {"rate": float, "net": Net}
        assert typing.get_type_hints(Annotated.cached) == {"net": Net, "return": float}
        return AbstractAnnotated().cached(None)

    assert in_rank(train) == 1.5


#: Python 3.14 allows annotations with names that don't exist, or don't exist yet.
DEFERRED_ANNOTATIONS = """
@dataclasses.dataclass
class Node:
    parent: Node | None = None
    tensor: OnlyForTypeChecking = None

class Pair(typing.NamedTuple):
    left: OnlyForTypeChecking

class Settings(typing.TypedDict):
    rate: float

def train_with_annotations(node: Node, pair: OnlyForTypeChecking, *, scale: float = 2) -> OnlyForTypeChecking:
    class Local:
        error: DivergedError

    assert typing.get_type_hints(Local)["error"].__name__ == "DivergedError"
    assert typing.get_type_hints(Settings) == {"rate": float}
    assert list(Node.__annotations__) == [field.name for field in dataclasses.fields(node)] == ["parent", "tensor"]
    return pickle.loads(pickle.dumps(Node(node, scale * pair.left)))
"""


def case_annotations_may_use_undefined_names():
    if sys.version_info < (3, 14):
        return
    script = globals()
    exec(DEFERRED_ANNOTATIONS, script)
    node = script["Node"]
    returned = in_rank(script["train_with_annotations"], node(), script["Pair"](3))
    assert returned == node(node(), 6), returned


if __name__ == "__main__":
    errors = {}
    for name in [name for name in globals() if name.startswith("case_")]:
        try:
            errors[name] = globals()[name]()
        except Exception:
            errors[name] = traceback.format_exc()
    print(json.dumps(errors))
