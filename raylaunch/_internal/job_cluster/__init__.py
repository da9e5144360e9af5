"""Forms a Ray cluster from the launchers of one job, on Slurm or on plain machines (ADR 41).

torchrun's users start the same command on every node. If there is no Ray cluster, these *launchers* form a cluster that
lasts as long as the job. One launcher starts the *head*, and runs the job's program as a child process. That program
is the driver, and sees an ordinary cluster. The other launchers are *followers*, which contribute their nodes and exit
with the program's exit code::

    head launcher ──── program (the driver)            follower launcher
         :                                                  :
       keeper ──────── GCS, raylet, ranks                 keeper ──────── raylet, ranks

Read the modules in this order:

- `job.py` describes a job, and `slurm.py` reads the allocation from Slurm's variables. Neither module starts anything.
- `launcher.py` chooses the launcher's role. `head.py` and `follower.py` implement the two roles.
- `ray_node.py` starts the launcher's Ray node under a *keeper* (`keeper.py`), a process that shields Ray from signals
  and kills Ray when the launcher exits.
- `handshake.py` lets a follower verify the head, and find the cluster.
- `board.py` is then the channel between the head and the followers. `identity.py` compares their commands.
- `waiting.py` records a launcher's signals, and implements its waits.
- `journal_copy.py` keeps the journals after the job.
"""
