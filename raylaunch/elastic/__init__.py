"""`ElasticLauncher` and its helpers: launch a function on the cluster from within a program.

    launcher = raylaunch.ElasticLauncher("cuda:*").freeze()
    values = launcher(worker, launcher)

Importing this package imports neither Ray nor torch.
"""

from raylaunch.elastic.elastic_launcher import ElasticLauncher, get_current_launcher
from raylaunch.elastic.rank_info import split_batch

__all__ = ["ElasticLauncher", "get_current_launcher", "split_batch"]
