#!/bin/bash
# Elastic training on Slurm: Ray runs on all nodes of the allocation, and the driver on the first one.
#
#     sbatch examples/slurm.sh
#
#SBATCH --job-name=digits
#SBATCH --nodes=4
#SBATCH --exclusive
#SBATCH --ntasks-per-node=1
#SBATCH --cpus-per-task=8
#SBATCH --time=04:00:00
#SBATCH --no-kill
# --exclusive is needed because `ray symmetric-run` finally calls `ray stop`, which stops all of this user's Ray
# processes on the node. --no-kill, here and for srun below, keeps the allocation alive when one node is lost.
# For GPUs, add --gpus-per-node=8, and use_gpu=True in the script.
set -euo pipefail

# Every node needs the same Python, torch, Ray and raylaunch: use shared storage, a module or a container.
# source /shared/venv/bin/activate

nodes=$(scontrol show hostnames "$SLURM_JOB_NODELIST")
head=${nodes%%$'\n'*} # The first node becomes the head node.
address=$(srun --nodes=1 --ntasks=1 --nodelist="$head" hostname --ip-address)
address=${address%% *} # If the host has several addresses, use the first.

# The nodes authenticate with a token in the shared home directory.
ray get-auth-token --generate >/dev/null
export RAY_AUTH_MODE=token

# How long Ray waits for the other nodes, in seconds. The default, 30 s, is short for a large allocation.
export RAY_SYMMETRIC_RUN_CLUSTER_WAIT_TIMEOUT=300

# The checkpoints must be on storage that all nodes share. After the time limit, submit this script again to continue.
srun --no-kill --nodes="$SLURM_JOB_NUM_NODES" --ntasks="$SLURM_JOB_NUM_NODES" \
    ray symmetric-run --address "$address:6379" --min-nodes "$SLURM_JOB_NUM_NODES" \
    --num-cpus="$SLURM_CPUS_PER_TASK" --num-gpus="${SLURM_GPUS_ON_NODE:-0}" -- \
    python -u examples/on_a_cluster.py --workers "2:$SLURM_JOB_NUM_NODES" --checkpoints "$SLURM_SUBMIT_DIR/checkpoints"
