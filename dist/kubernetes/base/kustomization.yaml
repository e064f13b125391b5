# A cluster that survives the loss of any one pod: three keepers, two JobManagers, two TaskManagers.
#     kubectl apply -k base
#     kubectl port-forward service/streamkeeper 8081        # for the web UI and the CLI
#     kubectl exec jobmanager-0 -- streamkeeper user admin  # prints the generated login
# Before you expose it, use ../secured, which adds users and TLS for the REST API. See docs/install.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - keeper.yaml
  - jobmanager.yaml
  - taskmanager.yaml
  - checkpoints.yaml
  - network-policy.yaml
images:
  - name: streamkeeper
    newTag: latest
labels:
  - pairs:
      app.kubernetes.io/part-of: streamkeeper
configMapGenerator:
  - name: streamkeeper
    files:
      - streamkeeper.yaml
      - zoo.cfg
