# The same cluster with your own users, certificates, and encryption key for passwords in SQL. It needs a Secret;
# docs/security.md shows how to create the files:
#     kubectl create secret generic streamkeeper --from-file=users --from-file=zookeeper-login --from-file=secret-key \
#         --from-file=tls.crt --from-file=tls.key --from-file=ca.crt
# The certificate must cover each pod name (such as jobmanager-0.jobmanager), streamkeeper and localhost.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../base
configMapGenerator:
  - name: streamkeeper
    behavior: merge
    files:
      - streamkeeper.yaml
patches:
  - target: {kind: StatefulSet, name: jobmanager|taskmanager}
    patch: |
      - op: remove
        path: /spec/template/spec/initContainers
      - op: add
        path: /spec/template/spec/volumes/-
        value: {name: secrets, secret: {secretName: streamkeeper, defaultMode: 0440}}
      - op: add
        path: /spec/template/spec/containers/0/volumeMounts/-
        value: {name: secrets, mountPath: /secrets, readOnly: true}
      - op: add
        path: /spec/template/spec/containers/0/env/-
        value: {name: STREAMKEEPER_SECRET_KEY_FILE, value: /secrets/secret-key}
  - target: {kind: StatefulSet, name: jobmanager}
    patch: |
      - op: add
        path: /spec/template/spec/containers/0/readinessProbe/httpGet/scheme
        value: HTTPS
      - op: add
        path: /spec/template/spec/containers/0/livenessProbe/httpGet/scheme
        value: HTTPS
