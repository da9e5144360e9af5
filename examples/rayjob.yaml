# Training on two nodes of 8 GPUs: KubeRay creates a Ray cluster for this job, runs the job, and deletes the cluster.
# This file matches KubeRay's schema, but has never run on Kubernetes.
#
#     kubectl apply -f rayjob.yaml
#
# Requirements:
# - KubeRay 1.6 or newer. If you remove authOptions, KubeRay 1.4 is sufficient.
# - A CUDA image with Ray, torch, raylaunch, and this directory's Python files in /app.
#   docs/how-to/gpus.md has its Dockerfile.
# - A PersistentVolumeClaim that all Pods can write to.
#
# Without GPUs, add --cpu to the entry point, and remove nvidia.com/gpu.
apiVersion: ray.io/v1
kind: RayJob
metadata:
  name: digits
spec:
  # KubeRay pastes this line into a shell command. For a script that `raylaunch run` starts, see "Stop a job" in
  # docs/how-to/clusters.md.
  entrypoint: python /app/cluster_job.py --workers 16 --per-node 8 --cpus-per-worker 8 --checkpoints /shared/digits
  # Deleting the RayJob stops the job and deletes its Pods at the same time. Three limits then apply, and each must be
  # longer than the previous one:
  # 1. RAY_JOB_STOP_WAIT_TIME_S, after which Ray kills the driver (3 s by default). Allow two steps and a checkpoint.
  # 2. RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S, after which Ray ends a Pod's processes (30 s by default, since Ray 2.57).
  #    This is also the time that the ranks have to save when a worker Pod is evicted.
  # 3. terminationGracePeriodSeconds, after which Kubernetes kills the Pod (30 s by default).
  runtimeEnvYAML: |
    env_vars:
      RAY_JOB_STOP_WAIT_TIME_S: "90"
  # If the job fails, each retry creates a new cluster, and continues from the last checkpoint. After `raylaunch stop`,
  # cluster_job.py exits with the code 0, so no retry follows.
  backoffLimit: 3
  # backoffLimit doesn't cover a head that vanishes, so keep the head on a node that can't be preempted. KubeRay 1.7
  # fails the job without a retry if the head doesn't answer for 300 s. To survive that loss, enable the following line,
  # and raise the operator's RAYJOB_STATUS_CHECK_TIMEOUT_SECONDS. See "Kubernetes" in docs/how-to/clusters.md.
  # submissionMode: HTTPMode
  shutdownAfterJobFinishes: true
  # Keep the cluster for a while, so that you can fetch the run's journal and logs.
  ttlSecondsAfterFinished: 600
  rayClusterSpec:
    rayVersion: "2.60.0" # This must match the version in the image.
    authOptions:
      mode: token
    # For an elastic run, pass --workers 16:32, set maxReplicas to 4, and enable the following two lines. The run asks
    # for further nodes through label selectors, which the autoscaler v1 ignores.
    # enableInTreeAutoscaling: true
    # autoscalerOptions: { version: v2 }
    headGroupSpec:
      rayStartParams:
        num-cpus: "0" # Keep the ranks off the head node.
        num-gpus: "0" # A CUDA image may see its machine's GPUs without requesting them.
      template:
        spec:
          terminationGracePeriodSeconds: &grace 120
          containers:
            - name: ray-head
              image: &image registry.example.com/training:cu130
              env: &drain [{ name: RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S, value: "100" }]
              securityContext: { runAsUser: 0 } # The driver shares files with the workers, so it has the same user.
              resources:
                requests: { cpu: "2", memory: 8Gi }
                limits: { cpu: "2", memory: 8Gi }
              volumeMounts: &mounts
                - { name: shared, mountPath: /shared }
                - { name: shared-memory, mountPath: /dev/shm }
          volumes: &volumes
            - name: shared
              persistentVolumeClaim: { claimName: shared }
            # NCCL, data loaders and Ray's object store use /dev/shm. Its contents count against the Pod's memory.
            - name: shared-memory
              emptyDir: { medium: Memory }
    workerGroupSpecs:
      - groupName: workers
        # KubeRay submits the job only when all `replicas` are running, so ask for the run's minimum.
        replicas: 2
        minReplicas: 2
        maxReplicas: 2
        rayStartParams: {}
        template:
          spec:
            terminationGracePeriodSeconds: *grace
            containers:
              - name: ray-worker
                image: *image
                env: *drain
                # RDMA needs locked memory. IPC_LOCK lifts the limit only for root, and Ray's images have another user.
                # Remove both securityContexts if you have no RDMA, or if `ulimit -l` is unlimited in your Pods.
                securityContext:
                  runAsUser: 0
                  capabilities: { add: [IPC_LOCK] }
                resources:
                  limits: &node
                    nvidia.com/gpu: 8
                    cpu: "64" # Each rank has 8 CPUs for itself and its loader.
                    memory: 512Gi
                    # Request your cluster's RDMA devices too, or NCCL uses TCP. Their name and number vary:
                    # rdma/rdma_shared_device_a: 1
                    # vpc.amazonaws.com/efa: 32
                  requests: *node
                volumeMounts: *mounts
            volumes: *volumes
