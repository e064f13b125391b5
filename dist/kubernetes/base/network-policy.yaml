# Only the cluster's pods may reach the keepers, which do not authenticate each other.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: keeper
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: keeper}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchExpressions:
              - {key: app.kubernetes.io/name, operator: In, values: [keeper, jobmanager, taskmanager]}
