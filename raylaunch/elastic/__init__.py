"""`ElasticLauncher`: launch a function on a Ray cluster, with device strings and torchrun-style parameters.

    def train(launcher):
        return launcher.rank

    launcher = raylaunch.elastic.ElasticLauncher("cuda:*").freeze()
    ranks = launcher(train, launcher)  # Calls train(launcher) on every rank.

The class is an alternative to `raylaunch.run`, built on the same core. A *launch* is one call of a launcher.

- _elastic_launcher.py defines the class, and _rank_info.py its properties that describe the current rank.
- _params.py defines and validates the parameters. _device_strings.py parses strings such as "cuda:0,2-3".
- _rank_launch.py converts the parameters to the options of a run, and starts the run from the driver.
- _gpu_indices.py makes Ray assign the specific GPUs that a device string names.
- _call.py wraps the user's function in each rank.
- _eager.py runs the function in the calling process instead, for debugging.

Importing this package imports neither Ray nor torch.
"""

from raylaunch._public import set_public_module
from raylaunch.elastic._call import DevicesTakenError
from raylaunch.elastic._elastic_launcher import ElasticLauncher, get_current_launcher
from raylaunch.elastic._params import Params
from raylaunch.elastic._rank_info import split_batch

__all__ = ["DevicesTakenError", "ElasticLauncher", "Params", "get_current_launcher", "split_batch"]
set_public_module(__name__, *(globals()[name] for name in __all__))
