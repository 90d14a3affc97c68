# Removes the pods of lost hosts. Without a kubelet that confirms their end they stay Terminating, and the Job neither
# replaces them nor fails. README.md says when you need this.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: train-lost-pods
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: train-lost-pods
rules:
  - {apiGroups: [""], resources: [pods], verbs: [list, delete]}
  - {apiGroups: [""], resources: [pods/status], verbs: [patch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: train-lost-pods
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: train-lost-pods}
subjects: [{kind: ServiceAccount, name: train-lost-pods}]
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: train-lost-pods
spec:
  schedule: "* * * * *"
  concurrencyPolicy: Replace           # its own host may be lost, too
  successfulJobsHistoryLimit: 1
  jobTemplate:
    spec:
      backoffLimit: 0
      template:
        spec:
          restartPolicy: Never
          serviceAccountName: train-lost-pods
          securityContext:
            runAsNonRoot: true
            runAsUser: 1000
            seccompProfile: {type: RuntimeDefault}
          containers:
            - name: remove
              image: python:3.12-slim
              resources:
                limits: {memory: 256Mi}
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities: {drop: [ALL]}
              env:
                - {name: SELECTOR, value: app=train}
                - {name: LATE_S, value: "30"}   # after the end of the pod's grace period
                - {name: API, value: "https://kubernetes.default.svc"}
                - {name: ACCOUNT, value: /var/run/secrets/kubernetes.io/serviceaccount}
                - {name: SSL_CERT_FILE, value: /var/run/secrets/kubernetes.io/serviceaccount/ca.crt}
              command:
                - python
                - -c
                - |
                  import calendar, json, os, pathlib, time, urllib.error, urllib.parse, urllib.request

                  account = pathlib.Path(os.environ["ACCOUNT"])
                  pods = f"{os.environ['API']}/api/v1/namespaces/{(account / 'namespace').read_text()}/pods"
                  headers = {"Authorization": f"Bearer {(account / 'token').read_text()}"}

                  def ask(method, path, body=None):
                      kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
                      data = body and json.dumps(body).encode()
                      request = urllib.request.Request(pods + path, data, {**headers, "Content-Type": kind}, method=method)
                      with urllib.request.urlopen(request, timeout=20) as answer:
                          return json.load(answer)

                  for pod in ask("GET", "?labelSelector=" + urllib.parse.quote(os.environ["SELECTOR"]))["items"]:
                      name, due = pod["metadata"]["name"], pod["metadata"].get("deletionTimestamp")
                      if not due or time.time() - calendar.timegm(time.strptime(due, "%Y-%m-%dT%H:%M:%SZ")) < int(os.environ["LATE_S"]):
                          continue
                      try:
                          if pod["status"]["phase"] not in ("Succeeded", "Failed"):  # the Job waits for this phase
                              ask("PATCH", f"/{name}/status", {"status": {"phase": "Failed"}})
                          ask("DELETE", f"/{name}", {"gracePeriodSeconds": 0})
                      except urllib.error.HTTPError as error:
                          if error.code != 404:  # else it has just gone
                              raise
                      print("removed", name, "of host", pod["spec"].get("nodeName"))
