# The alternative to a bucket, which online training and the web UI need: a volume that all pods mount at /shared.
# Apply this file, use paths such as /shared/runs/zero3, and replace the two empty lists in train.yaml or serve.yaml:
#   volumeMounts: &mounts [{name: shared, mountPath: /shared}]
#   volumes: &volumes [{name: shared, persistentVolumeClaim: {claimName: raylm-shared}}]
# To download each model once for all pods, also set HF_HOME to /shared/huggingface in their env.
# User 1000 must be able to write to it. Many ReadWriteMany drivers ignore the pods' fsGroup, so set the owner in the
# storage class or on the file server.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: raylm-shared
spec:
  accessModes: [ReadWriteMany]
  # storageClassName: efs # must support ReadWriteMany, which many default classes (such as EBS) don't
  resources:
    requests:
      storage: 200Gi # enough for one run of examples/methods/lisa_7b.yaml
