# Elastic training on Kubernetes: KubeRay creates a Ray cluster for this job, runs the job, and deletes the cluster.
#
#     kubectl apply -f rayjob.yaml
#
# Requirements:
# - KubeRay 1.6 or newer. If you remove authOptions, KubeRay 1.3 is sufficient.
# - An image with Ray, torch, raylaunch, and this directory's Python files in /app.
#   docs/how-to/clusters.md has its Dockerfile.
# - A PersistentVolumeClaim that all Pods can write to.
apiVersion: ray.io/v1
kind: RayJob
metadata:
  name: digits
spec:
  entrypoint: python /app/on_a_cluster.py --workers 2:4 --checkpoints /shared/digits
  # These variables apply to the driver and all workers. By default, `ray job stop` kills a job after three seconds.
  runtimeEnvYAML: |
    env_vars:
      RAY_JOB_STOP_WAIT_TIME_S: "30"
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
    headGroupSpec:
      rayStartParams:
        num-cpus: "0" # Keep the ranks off the head node.
      template:
        spec:
          containers:
            - name: ray-head
              image: &image registry.example.com/training:1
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
        replicas: 4
        minReplicas: 4
        maxReplicas: 4
        rayStartParams: {}
        template:
          spec:
            terminationGracePeriodSeconds: 120
            containers:
              - name: ray-worker
                image: *image
                # When the Pod is evicted, the ranks have this many seconds to save and exit (Ray's default is 30).
                env: [{ name: RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S, value: "100" }]
                # For GPUs, set limits: { nvidia.com/gpu: 8 }, and use_gpu=True in the script. NCCL and data loaders
                # then need a larger /dev/shm: mount an emptyDir of medium Memory there.
                resources: *small
                volumeMounts: *mounts
            volumes: *volumes
