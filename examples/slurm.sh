#!/bin/bash
# Training on two nodes of 8 GPUs. The job requeues itself at its time limit, until the training is complete.
#
#     sbatch examples/slurm.sh
#
# The job has never run on real GPUs. Without GPUs, remove --gpus-per-node, and pass --cpu to the program.
#
#SBATCH --job-name=digits
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=1
#SBATCH --gpus-per-node=8
#SBATCH --cpus-per-task=64
#SBATCH --mem=512G
#SBATCH --time=04:00:00
#SBATCH --signal=TERM@120
#SBATCH --requeue
#SBATCH --open-mode=append
# --signal stops the run two minutes before the time limit, and State saves its progress. With --requeue, Slurm also
# starts the job again after the loss of a node. Give --no-kill only to srun: as an option of sbatch, it prevents that
# requeue even if the first node is lost.
# Each rank has 8 CPUs for itself and its loader. The contents of /dev/shm count against --mem.
set -uo pipefail

# Every node needs the same Python, torch, Ray and raylaunch: use shared storage, a module or a container.
# The example's data also needs scikit-learn.
# source /shared/venv/bin/activate

# Since Slurm 22.05, srun doesn't inherit --cpus-per-task from sbatch.
export SRUN_CPUS_PER_TASK=${SLURM_CPUS_PER_TASK:-1}

# RDMA needs locked memory, but by default a job inherits the soft limit of the login node. Raise that limit to this
# node's hard limit. srun passes the new limit on to all nodes.
ulimit -S -l hard

# The launchers form a Ray cluster, and the first node runs the program. The checkpoints must be on shared storage.
# For a script of torchrun, use this line instead:
#     srun --no-kill raylaunch run --nnodes=2 --nproc-per-node=8 --max-restarts=3 train.py
srun --no-kill raylaunch cluster -- \
    python -u examples/cluster_job.py --workers 16 --per-node 8 --cpus-per-worker 8 --checkpoints "$PWD/checkpoints"
code=$?

# 143 means that SIGTERM has stopped the run, and 75 that the program has called state.pause(). scancel ends this script
# too, so a cancelled job isn't requeued.
if ((code == 143 || code == 75)); then
    scontrol requeue "$SLURM_JOB_ID"
fi
exit "$code"
