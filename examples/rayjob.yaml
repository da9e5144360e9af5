# Elastic training on Kubernetes: KubeRay creates a Ray cluster for this job, runs the job, and deletes the cluster.
#
#     kubectl apply -f rayjob.yaml
#
# Requirements:
# - KubeRay 1.6 or newer. If you remove authOptions, KubeRay 1.4 is sufficient.
# - An image with Ray, torch, raylaunch, and this directory's Python files in /app.
#   docs/how-to/clusters.md has its Dockerfile.
# - A PersistentVolumeClaim that all Pods can write to.
apiVersion: ray.io/v1
kind: RayJob
metadata:
  name: digits
spec:
  entrypoint: python /app/cluster_job.py --workers 2:4 --checkpoints /shared/digits
  # Deleting the RayJob stops the job and deletes its Pods at the same time. Three limits then apply, and each must be
  # longer than the previous one:
  # 1. RAY_JOB_STOP_WAIT_TIME_S, after which Ray kills the driver (3 s by default). Allow two steps and a checkpoint.
  # 2. RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S, after which Ray ends a Pod's processes (30 s by default, since Ray 2.57).
  #    This is also the time that the ranks have to save when a worker Pod is evicted.
  # 3. terminationGracePeriodSeconds, after which Kubernetes kills the Pod (30 s by default).
  runtimeEnvYAML: |
    env_vars:
      RAY_JOB_STOP_WAIT_TIME_S: "90"
  # raylaunch can't replace the head node, where the driver runs. Each retry creates a new cluster, and continues from
  # the last checkpoint.
  backoffLimit: 3
  shutdownAfterJobFinishes: true
  # Keep the cluster for a while, so that you can fetch the run's journal and logs.
  ttlSecondsAfterFinished: 600
  rayClusterSpec:
    rayVersion: "2.60.0" # This must match the version in the image.
    authOptions:
      mode: token
    enableInTreeAutoscaling: true
    autoscalerOptions:
      version: v2 # With workers_per_node, a run asks for further nodes through label selectors, which v1 ignores.
    headGroupSpec:
      rayStartParams:
        num-cpus: "0" # Keep the ranks off the head node.
      template:
        spec:
          terminationGracePeriodSeconds: &grace 120
          containers:
            - name: ray-head
              image: &image registry.example.com/training:1
              env: &drain [{ name: RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S, value: "100" }]
              resources: &small
                requests: { cpu: "2", memory: 8Gi }
                limits: { cpu: "2", memory: 8Gi }
              volumeMounts: &mounts
                - { name: shared, mountPath: /shared }
          volumes: &volumes
            - name: shared
              persistentVolumeClaim: { claimName: shared }
    workerGroupSpecs:
      - groupName: workers
        # KubeRay submits the job only when all `replicas` are running, so ask for the run's minimum. The autoscaler adds
        # the other Pods, and the run grows when they have started.
        replicas: 2
        minReplicas: 2
        maxReplicas: 4
        rayStartParams: {}
        template:
          spec:
            terminationGracePeriodSeconds: *grace
            containers:
              - name: ray-worker
                image: *image
                env: *drain
                # For GPUs, set limits: { nvidia.com/gpu: 8 }, and use_gpu=True in the script. NCCL and data loaders
                # then need a larger /dev/shm: mount an emptyDir of medium Memory there.
                resources: *small
                volumeMounts: *mounts
            volumes: *volumes
