# Two pods that train one experiment, and continue it after a preemption.
# This needs neither jax[k8s] nor rights for the API of Kubernetes.
apiVersion: v1
kind: Service  # it gives the first pod the name train-0.pods
metadata: {name: pods}
spec: {clusterIP: None, publishNotReadyAddresses: true, selector: {job-name: train}}
---
apiVersion: batch/v1
kind: Job
metadata: {name: train}
spec:
  completionMode: Indexed
  completions: 2
  parallelism: 2
  backoffLimit: 100  # one preemption ends every pod, with status 143
  # Do not retry a typo or a diverged run. With a policy, a new pod also waits until
  # the old one has saved and ended.
  podFailurePolicy:
    rules: [{action: FailJob, onExitCodes: {operator: In, values: [1, 2]}}]
  template:
    spec:
      subdomain: pods
      restartPolicy: Never
      shareProcessNamespace: true  # as PID 1, Python ignores SIGTERM until it trains
      terminationGracePeriodSeconds: 60  # enough for a step and a checkpoint
      volumes: [{name: runs, persistentVolumeClaim: {claimName: runs}}]  # ReadWriteMany
      containers:
        - name: train
          image: YOUR_IMAGE
          # resources: {limits: {nvidia.com/gpu: 8}}
          command: [bagua-jax, run, digits, --where, processes, --output, /runs]
          volumeMounts: [{name: runs, mountPath: /runs}]
          env:
            - name: RANK
              valueFrom:
                fieldRef:
                  fieldPath: metadata.annotations['batch.kubernetes.io/job-completion-index']
            - {name: WORLD_SIZE, value: "2"}  # equal to completions and parallelism
            - {name: MASTER_ADDR, value: train-0.pods}
            - {name: MASTER_PORT, value: "29500"}
            - {name: BAGUA_JAX_CACHE, value: /runs/cache}  # for compiled programs
