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
import types
import typing

import cloudpickle

SPAWN = multiprocessing.get_context("spawn")
RANK = """
import importlib, sys
from raylaunch._internal.core.pickling import pickled_call
from raylaunch._internal.core.rank import cpu_pickler
from raylaunch._internal.workers import function_rank
call, no_restart_on = pickled_call.load(sys.stdin.buffer)
dumps = lambda value: cpu_pickler.dumps(importlib.import_module(sys.argv[1]), value)
ending, value, error = function_rank.run_function(call, no_restart_on=no_restart_on, dumps=dumps)
print(ending.traceback, file=sys.stderr)
sys.stdout.buffer.write(dumps("fatal") if ending._cause.value == "no_restart_on" else error or dumps(value))
"""


def pack(function, *args, isolation="process", no_restart_on=()):
    from raylaunch._internal.core.pickling import serialization
    from raylaunch._internal.options.run_options import Options

    return serialization.pack(Options(function, args=args, no_restart_on=no_restart_on, isolation=isolation))


def execute(packed, pickler="cloudpickle"):
    """Return the call's value or exception, or "fatal" for an exception in `no_restart_on`."""
    command = [sys.executable, "-c", RANK, pickler]
    rank = subprocess.run(command, input=packed.data, stdout=subprocess.PIPE, check=True, timeout=120)
    return pickle.loads(rank.stdout)


def in_rank(function, *args, **options):
    return execute(pack(function, *args, **options))


def error_of(function, *args):
    """Return the message of the exception that a function raises."""
    try:
        function(*args)
    except Exception as error:
        return str(error)
    raise AssertionError("the function has returned")


SCALE = 1
LOCK = None
UNSET = object()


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
    assert net.activation(4) == 4
    assert [type(one) for one in (net, *others)] == [Net, Local, BehindReference, DivergedError]
    assert in_rank(lambda old: (type(old) is Net, old.scale()), net) == (True, 2)


def case_no_restart_on_matches_a_class_of_the_script():
    def fail():
        raise DivergedError

    assert in_rank(fail, no_restart_on=(DivergedError,)) == "fatal"


class Sample(typing.NamedTuple):
    x: int


class Outer:
    class Mode(enum.Enum):
        FAST = 1

    class Middle:
        @dataclasses.dataclass(frozen=True)
        class Config:
            sample: Sample


def decorate(function):
    @functools.wraps(function)
    def wrapper(x: int):
        return function(x) + 1

    return wrapper


@decorate
def decorated(x: int):
    return x


def case_the_standard_pickle_finds_what_the_call_refers_to():
    def train(values, saved):
        for protocol in (2, pickle.HIGHEST_PROTOCOL):  # torch.save uses protocol 2.
            assert pickle.loads(pickle.dumps((values, decorated), protocol)) == (values, decorated)
        return pickle.loads(saved), decorated(1)

    values = [Outer.Mode.FAST, Outer.Middle.Config(Sample(1)), Net]
    for isolation, pickler in (("process", "cloudpickle"), ("actor", "ray.cloudpickle")):
        returned = execute(pack(train, values, pickle.dumps(values), isolation=isolation), pickler)
        assert returned == (values, 2), returned


def case_an_unpicklable_global_variable_is_refused():
    global LOCK
    LOCK = threading.Lock()
    try:
        assert "args[0]" in error_of(pack, print, Net())
    finally:
        LOCK = None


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


class Redefined:
    pass


def case_a_class_that_is_defined_again_during_the_run():
    packed, first = pack(Redefined), globals().pop("Redefined")
    globals()["Redefined"] = type("Redefined", (), {})
    assert type(execute(packed)) is first


class Replaced:
    pass


OUTDATED = Replaced()


class Replaced:
    """Has the same name as the class above, as if a notebook cell had run again."""


def case_a_name_never_leads_to_an_outdated_class():
    saved = pickle.dumps(Replaced())
    assert isinstance(in_rank(lambda _: pickle.loads(saved), OUTDATED), ImportError)
    returned = in_rank(lambda old, _: (old, pickle.loads(saved)), OUTDATED, Replaced)
    assert [type(one) for one in returned] == [type(OUTDATED), Replaced]


@dataclasses.dataclass
class WithFactory:
    items: list = dataclasses.field(default_factory=list)


def case_a_rank_can_extend_a_dataclass():
    def train():
        @dataclasses.dataclass
        class Extended(WithFactory):
            size: int = 1

        return dataclasses.asdict(Extended())

    assert in_rank(train) == {"items": [], "size": 1}


def case_a_module_with_its_own_class():
    """`torch.backends.cudnn` is such a module."""
    import colorsys

    colorsys.__class__ = type("CustomModule", (types.ModuleType,), {})
    assert in_rank(lambda: colorsys is sys.modules["colorsys"]) is True


def case_a_variable_that_is_looked_up_in_main_is_explained():
    """`torch.compile` does such lookups."""
    assert "into a module" in str(in_rank(lambda: sys.modules["__main__"].SCALE))


class LoadsOnlyInTheRank:
    def __reduce__(self):
        return int, ("as a DDP model, which needs its process group",)


SEED = None
MODEL = None


def seed(value):
    global SEED
    SEED = value


def look(sample, unset=UNSET):
    return Sample(sample.x + SEED), unset is UNSET, Net().scale()


def use_model():
    return MODEL


def case_a_spawned_pool_runs_the_scripts_functions():
    """A function whose global variable can't be sent, or can't be loaded, fails its task instead of the worker."""

    def train():
        global MODEL, SCALE
        SCALE = "set by the rank"
        results = []
        for MODEL in (threading.Lock(), LoadsOnlyInTheRank()):  # noqa: B007
            with SPAWN.Pool(1, seed, (7,)) as pool:
                error = error_of(pool.apply_async(use_model).get, 60)
                results.append((pool.apply_async(look, (Sample(1),)).get(60), "use_model" in error))
        return results

    found = in_rank(train)
    assert found == [((Sample(8), True, "set by the rank"), True)] * 2, found


def run_child(method, target, *args):
    child = multiprocessing.get_context(method).Process(target=target, args=args)
    child.start()
    child.join()
    return child.exitcode


def exit_with_scale(net):
    sys.exit(net.scale())


def case_a_spawned_process_gets_only_what_it_refers_to():
    def train():
        global MODEL, SCALE
        MODEL, SCALE = threading.Lock(), 5
        exit_codes = [run_child(method, exit_with_scale, Net()) for method in ("spawn", "forkserver")]
        assert "use_model" in error_of(run_child, "spawn", use_model)
        return exit_codes, run_child("spawn", sys.exit, 3), run_child("fork", use_model)

    found = in_rank(train)
    assert found == ([5, 5], 3, 0), found


def load_in_child(saved):
    sys.exit("_ = Sample" in error_of(pickle.loads, saved) and 4)


def load_in_child_as_advised(saved):
    _ = Sample
    sys.exit(pickle.loads(saved).x)


def case_a_spawned_process_explains_a_missing_class():
    def train():
        saved = pickle.dumps(Sample(6))
        return [run_child("spawn", target, saved) for target in (load_in_child, load_in_child_as_advised)]

    assert in_rank(train) == [4, 6]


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


class Unmentioned:
    class Kind(enum.Enum):
        ONE = 1


class Unpicklable:
    lock = threading.Lock()


def case_a_class_that_the_call_does_not_mention():
    def as_advised(saved):
        _ = Unmentioned
        return pickle.loads(saved)

    saved = pickle.dumps(Unmentioned())
    assert "_ = Unmentioned" in str(in_rank(pickle.loads, saved))
    assert "_ = Unmentioned" in str(in_rank(lambda _: pickle.loads(saved), Unmentioned.Kind.ONE))
    assert type(in_rank(as_advised, saved)) is Unmentioned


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

    *found, returned = in_rank(train)
    assert (found, returned(80)) == ([fibonacci(80), 50, True], fibonacci(80))


class Registered:
    kinds: typing.ClassVar = {}

    def __init_subclass__(cls):
        cls.kinds[cls.__name__] = cls


class Kind(Registered):
    pass


def case_a_base_class_that_registers_its_subclasses():
    assert in_rank(lambda kind: (kind.kinds == {"Kind": kind}, kind), Kind) == (True, Kind)
    assert Registered.kinds == {"Kind": Kind}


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

type Tree[T] = T | list[Tree[T]]

class Forest:
    trees: Tree[int] | None

def train_with_annotations(node: Node, pair: OnlyForTypeChecking, *, scale: float = 2) -> OnlyForTypeChecking:
    class Local:
        error: DivergedError

    assert typing.get_type_hints(Local)["error"].__name__ == "DivergedError"
    assert list(Forest.__annotations__) == ["trees"]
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
    for name in sys.argv[1:] or [name for name in globals() if name.startswith("case_")]:
        try:
            errors[name] = globals()[name]()
        except Exception:
            errors[name] = traceback.format_exc()
    print(json.dumps(errors))
