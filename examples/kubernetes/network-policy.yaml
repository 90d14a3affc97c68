# Only the run's own pods may connect to its pods. This also closes the ports of torch, gloo and NCCL, which no secret
# protects. It needs a network plugin that enforces policies, and does not cover RDMA or pods with hostNetwork.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: train
spec:
  podSelector: {matchLabels: {app: train}}
  policyTypes: [Ingress]
  ingress:
    - from: [{podSelector: {matchLabels: {app: train}}}]   # all ports, because gloo and NCCL choose theirs freely
    # For Prometheus, add a rule with its namespace and the port of observe.prometheus_port.
