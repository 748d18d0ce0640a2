# A volume that all pods mount at /shared, for runs, models and downloads: kubectl apply -f cluster/kuberay/storage.yaml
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
