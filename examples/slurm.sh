#!/bin/bash
# Training on two nodes of 8 GPUs. The job requeues itself at its time limit, until the training is complete.
#
#     sbatch examples/slurm.sh
#
# Without GPUs, remove --gpus-per-node, and pass --cpu to the program.
#
#SBATCH --job-name=digits
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=1
#SBATCH --gpus-per-node=8
#SBATCH --cpus-per-task=64
#SBATCH --mem=512G
#SBATCH --time=04:00:00
#SBATCH --signal=B:USR1@120
#SBATCH --requeue
#SBATCH --open-mode=append
# --signal warns this script two minutes before the time limit. With --requeue, Slurm also starts the job again after
# the loss of a node. Give --no-kill only to srun: as an option of sbatch, it prevents that requeue even if the first
# node is lost.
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

# After the warning, stop the run, so that State saves its progress. Signal only the first launcher, which is task 0 of
# srun's step. With SignalChildrenProcesses=yes, a signal from Slurm would also end Ray and the ranks, before they save.
stop_run() {
    scontrol listpids "$SLURM_JOB_ID" | awk '$3 ~ /^[0-9]+$/ && $5 == "0" { print $1 }' | xargs -r kill -TERM
}
trap stop_run USR1

# The launchers form a Ray cluster, and the first node runs the program. The checkpoints must be on shared storage.
# --kill-on-bad-exit=0 lets an elastic run outlive a launcher, even if the site has KillOnBadExit=1.
# For a script of torchrun, use this line instead:
#     srun --no-kill --kill-on-bad-exit=0 raylaunch run --nnodes=2 --nproc-per-node=8 --max-restarts=3 train.py &
srun --no-kill --kill-on-bad-exit=0 raylaunch cluster -- \
    python -u examples/cluster_job.py --workers 16 --per-node 8 --cpus-per-worker 8 --checkpoints "$PWD/checkpoints" &

# bash runs a trap during `wait`, but not during a command in the foreground. That `wait` then returns 138.
wait $!
code=$?
if ((code == 138)); then
    wait $!
    code=$?
fi

# 143 means that SIGTERM has stopped the run, and 75 that the program has called state.pause(). scancel ends this script
# too, so a cancelled job isn't requeued.
if ((code == 143 || code == 75)); then
    scontrol requeue "$SLURM_JOB_ID"
fi
exit "$code"
