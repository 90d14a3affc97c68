# Kubeflow Trainer (version 2): a runtime that any TrainJob can use, and one TrainJob. The pods are those of
# jobset.yaml, where comments explain them. Trainer sets PET_MASTER_ADDR to the stable name of the first pod,
# and PET_NPROC_PER_NODE, so that torchrun starts a worker for each GPU. The first three pods share the store.
apiVersion: trainer.kubeflow.org/v1alpha1
kind: TrainingRuntime
metadata:
  name: lmres
spec:
  mlPolicy:
    torch: {}
  template:
    spec:
      failurePolicy:
        maxRestarts: 100
        rules:
          - name: a_person_must_look
            action: FailJobSet
            onJobFailureReasons: [PodFailurePolicy]
      replicatedJobs:
        - name: node
          template:
            metadata:
              labels: {trainer.kubeflow.org/trainjob-ancestor-step: trainer}
            spec:
              completionMode: Indexed
              successPolicy:
                rules: [{succeededCount: 1}]
              backoffLimitPerIndex: 10
              maxFailedIndexes: 0
              podFailurePolicy:
                rules:
                  - action: FailIndex
                    onExitCodes: {containerName: node, operator: In, values: [75]}
                  - action: Ignore
                    onPodConditions: [{type: DisruptionTarget, status: "True"}]
                  - action: FailJob
                    onExitCodes: {containerName: node, operator: In, values: [1, 64, 76, 77]}
                  - action: FailJob
                    onExitCodes: {containerName: progress, operator: In, values: [76]}
              template:
                metadata:
                  labels: {app: train}
                spec:
                  restartPolicy: Never
                  terminationGracePeriodSeconds: 60
                  automountServiceAccountToken: false
                  enableServiceLinks: false
                  tolerations:
                    - {key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 30}
                    - {key: node.kubernetes.io/not-ready, operator: Exists, effect: NoExecute, tolerationSeconds: 30}
                  affinity:
                    podAntiAffinity:
                      requiredDuringSchedulingIgnoredDuringExecution:
                        - labelSelector: {matchLabels: {app: train}}
                          topologyKey: kubernetes.io/hostname
                  securityContext:
                    runAsUser: 0
                    runAsGroup: 1000
                    fsGroup: 1000
                    seccompProfile: {type: RuntimeDefault}
                  initContainers:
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
                      command: [lmres, run]
                      args:
                        - --id=$(PET_MASTER_ADDR)
                        - --policy=/policy/policy.yaml
                        - --standbys=1
                        - --
                        - torchrun
                        - --nnodes=4:8
                        - --max-restarts=10
                        - --rdzv-conf=secret_file=/secret/key,node_id=$(HOST),last_call_timeout=120
                        - train.py
                      env:
                        - name: HOST
                          valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
                        - {name: USER, value: train}
                        - {name: HOME, value: /tmp}
                        - {name: LMRES_LEAVE_CODE, value: "143"}
                      resources:
                        limits:
                          nvidia.com/gpu: 8
                          rdma/rdma_shared_device_a: 1
                          memory: 800Gi
                      securityContext:
                        allowPrivilegeEscalation: false
                        readOnlyRootFilesystem: true
                        capabilities: {drop: [ALL], add: [IPC_LOCK]}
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
                      secret: {secretName: train-secret, defaultMode: 256}
                    - name: checkpoints
                      persistentVolumeClaim: {claimName: checkpoints}
                    - name: tmp
                      emptyDir: {}
                    - name: shm
                      emptyDir: {medium: Memory, sizeLimit: 32Gi}
---
# After its runtime: Trainer refuses a TrainJob whose runtime does not exist yet.
apiVersion: trainer.kubeflow.org/v1alpha1
kind: TrainJob
metadata:
  name: train
spec:
  runtimeRef: {kind: TrainingRuntime, name: lmres}
  trainer:
    numNodes: 5                        # active pods and standbys
