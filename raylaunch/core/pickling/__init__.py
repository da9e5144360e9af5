"""Pickles the training function and its arguments for the ranks, and the ranks' return values for the driver.

cloudpickle does most of the work. It pickles a class or function *by reference* (by its name) if the receiver can
import it, and otherwise *by value* (with its code and the global variables that it uses). Everything that the driver's
script defines is pickled by value. Most of this package exists to make these copies behave in a rank as if the script
had defined them there, for example in `torch.save` or in a DataLoader's worker processes.

Read the modules in this order:

    serialization.py          `pack`, which the driver calls; it also handles Ray's references and large arrays
    pickled_call.py           the result of `pack`, and `load`, which the ranks call
    main_module.py            recreates the script's classes and functions in a rank's `__main__`, and explains why
    definitions.py            fixes gaps in cloudpickle, and tracks which objects it pickles by value
    script_parts.py           pickles the script's remaining classes and functions, for loading on demand
    deferred_annotations.py   supports the lazily evaluated annotations of Python 3.14
"""
