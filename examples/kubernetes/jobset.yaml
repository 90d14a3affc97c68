# Trains on 4 of 5 pods; the fifth is a standby. README.md explains it.
# Needs Kubernetes 1.31 or newer and JobSet (https://jobset.sigs.k8s.io).
apiVersion: jobset.x-k8s.io/v1alpha2
kind: JobSet
metadata:
  name: train                          # the endpoint below contains it
spec:
  failurePolicy:                       # if the Job below fails, all pods start again together ...
    maxRestarts: 100
    rules:
      - name: a_person_must_look       # ... but not after exit code 1, 64, 76 or 77
        action: FailJobSet
        onJobFailureReasons: [PodFailurePolicy]
  replicatedJobs:
    - name: node
      template:
        spec:
          completionMode: Indexed
          parallelism: 5               # active pods and standbys
          completions: 5
          successPolicy:
            rules: [{succeededCount: 1}]   # an agent ends with 0 only if the whole run has succeeded
          backoffLimitPerIndex: 10     # a pod that ends in another way is replaced alone, and becomes a standby
          maxFailedIndexes: 0
          podFailurePolicy:
            rules:
              - action: FailIndex      # 75: the run cannot continue, so all pods must start again
                onExitCodes: {containerName: node, operator: In, values: [75]}
              - action: Ignore         # a drained or lost host is no fault of the pod
                onPodConditions: [{type: DisruptionTarget, status: "True"}]
              - action: FailJob        # 1: failed for good. 64: wrong configuration. 76: no progress. 77: stopped
                onExitCodes: {containerName: node, operator: In, values: [1, 64, 76, 77]}
              - action: FailJob
                onExitCodes: {containerName: progress, operator: In, values: [76]}
          template:
            metadata:
              labels: {app: train}
            spec:
              restartPolicy: Never
              terminationGracePeriodSeconds: 60
              automountServiceAccountToken: false   # no agent talks to Kubernetes
              enableServiceLinks: false
              tolerations:             # evict the pod of a lost host after 30 s, not after 300 s
                - {key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 30}
                - {key: node.kubernetes.io/not-ready, operator: Exists, effect: NoExecute, tolerationSeconds: 30}
              affinity:
                podAntiAffinity:       # copies of the state must be on different hosts
                  requiredDuringSchedulingIgnoredDuringExecution:
                    - labelSelector: {matchLabels: {app: train}}
                      topologyKey: kubernetes.io/hostname
              securityContext:
                runAsUser: 0           # Kubernetes gives IPC_LOCK to no other user
                runAsGroup: 1000
                fsGroup: 1000          # may write to the volumes
                seccompProfile: {type: RuntimeDefault}
              initContainers:          # ends the JobSet if its restarts save no new step
                - name: progress
                  image: registry.example.com/train:1
                  command: [sh, -c]
                  args:
                    - |
                      mark=/checkpoints/.started-$JOBSET-$(echo /checkpoints/*/step-* | cksum | tr -dc 0-9)
                      [ -e "$mark-$ATTEMPT" ] || true >"$mark-$ATTEMPT"  # a bucket's mount can do little more
                      [ ! -e "$mark-$((ATTEMPT - 5))" ] || { echo "5 jobs have saved no new step"; exit 76; }
                  env:
                    - name: JOBSET
                      valueFrom: {fieldRef: {fieldPath: "metadata.labels['jobset.sigs.k8s.io/jobset-name']"}}
                    - name: ATTEMPT
                      valueFrom: {fieldRef: {fieldPath: "metadata.labels['jobset.sigs.k8s.io/restart-attempt']"}}
                  securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
                  volumeMounts:
                    - {name: checkpoints, mountPath: /checkpoints}
              containers:
                - name: node
                  image: registry.example.com/train:1   # built from the Dockerfile
                  # lmres must be the first process. A shell would not pass SIGTERM on, and no state would be saved.
                  command: [lmres, run]
                  args:
                    - --id=train-1             # a run with the same id continues from /checkpoints
                    - --policy=/policy/policy.yaml
                    - --
                    - torchrun
                    - --nnodes=4:8             # more than the pods: an agent may outlive the removal of its pod
                    - --nproc-per-node=8
                    - --max-restarts=10
                    # The first three pods share the store, with etcd. With fewer pods, name only the last one.
                    - --rdzv-endpoint=train-node-0-0.train:29400;train-node-0-1.train:29400;train-node-0-2.train:29400
                    - --rdzv-conf=secret_file=/secret/key,node_id=$(HOST),last_call_timeout=120   # pods may start late
                    - train.py
                  env:
                    - name: HOST               # strikes count for the host, not for the pod
                      valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
                    - {name: USER, value: train}   # torch asks for it, and the image may not know the user
                    - {name: HOME, value: /tmp}
                    - {name: LMRES_LEAVE_CODE, value: "143"}   # as after a preemption, if only this pod has no restarts left
                  resources:
                    limits:
                      nvidia.com/gpu: 8
                      rdma/rdma_shared_device_a: 1   # as your cluster's device plugin names it
                      memory: 800Gi    # the kept states and /dev/shm count, too
                  # No probes: the agents find hangs themselves. A restart by a probe would lose the states in memory.
                  securityContext:
                    allowPrivilegeEscalation: false
                    readOnlyRootFilesystem: true
                    capabilities: {drop: [ALL], add: [IPC_LOCK]}   # RDMA locks its buffers in memory
                  volumeMounts:
                    - {name: policy, mountPath: /policy}
                    - {name: secret, mountPath: /secret, readOnly: true}
                    - {name: checkpoints, mountPath: /checkpoints}
                    - {name: tmp, mountPath: /tmp}
                    - {name: shm, mountPath: /dev/shm}
              volumes:
                - name: policy
                  configMap: {name: train-policy}
                - name: secret
                  secret: {secretName: train-secret, defaultMode: 256}   # 0400
                - name: checkpoints
                  persistentVolumeClaim: {claimName: checkpoints}   # ReadWriteMany
                - name: tmp
                  emptyDir: {}
                - name: shm                    # data loaders and NCCL need more than the usual 64 MiB
                  emptyDir: {medium: Memory, sizeLimit: 32Gi}
