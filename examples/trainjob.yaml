# A script for torchrun as a TrainJob of Kubeflow Trainer 2.2 or newer. The Pods' launchers form a Ray cluster.
#
#     kubectl create secret generic raylaunch --from-literal=token="$(openssl rand -hex 32)"
#     kubectl apply -f trainjob.yaml
#
# The image needs Ray, torch, raylaunch and your script. docs/how-to/gpus.md has a Dockerfile.
# This file has never run on Kubernetes. The tests give the same variables to simulated hosts.
apiVersion: trainer.kubeflow.org/v1alpha1
kind: TrainJob
metadata:
  name: training
spec:
  runtimeRef:
    name: torch-distributed
  trainer:
    image: registry.example.com/training:1
    # The runtime passes the size, the node's rank and the endpoint in torchrun's PET_* variables.
    command: [raylaunch, run, --max-restarts=3, /app/train.py]
    numNodes: 2
    resourcesPerNode:
      limits: { nvidia.com/gpu: 8 }
    env:
      # Pods share no home directory, so the launchers get their common secret from Kubernetes.
      - name: RAY_AUTH_TOKEN
        valueFrom:
          secretKeyRef: { name: raylaunch, key: token }
  # The runtime leaves /dev/shm at 64 MB, which is too little for NCCL and data loaders with 8 ranks. The contents of
  # this volume count against the Pod's memory. `node` is the runtime's name for both its job and its container.
  runtimePatches:
    - manager: example.com/shared-memory
      trainingRuntimeSpec:
        template:
          spec:
            replicatedJobs:
              - name: node
                template:
                  spec:
                    template:
                      spec:
                        volumes:
                          - name: shared-memory
                            emptyDir: { medium: Memory }
                        containers:
                          - name: node
                            volumeMounts: [{ name: shared-memory, mountPath: /dev/shm }]
