# All JobManagers and TaskManagers read and write checkpoints, so the volume must support ReadWriteMany, as NFS
# does. For checkpoints in S3, remove this file and the pods' `checkpoints` volume.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: checkpoints
spec:
  accessModes: [ReadWriteMany]
  resources:
    requests: {storage: 20Gi}
