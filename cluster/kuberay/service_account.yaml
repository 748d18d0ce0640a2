# The identity that all pods use to reach your bucket, so that none needs a key:
#   kubectl apply -f cluster/kuberay/service_account.yaml
# docs/cluster.md#bucket-access lists the permissions that it needs.
# On EKS, set the role's ARN below, and let the role trust system:serviceaccount:NAMESPACE:raylm.
# On GKE with Workload Identity, remove the annotation, and grant this account access directly:
#   gcloud storage buckets add-iam-policy-binding gs://YOUR-BUCKET --role roles/storage.objectAdmin --member \
#     principal://iam.googleapis.com/projects/PROJECT-NUMBER/locations/global/workloadIdentityPools/PROJECT-ID.svc.id.goog/subject/ns/NAMESPACE/sa/raylm
apiVersion: v1
kind: ServiceAccount
metadata:
  name: raylm
  annotations:
    eks.amazonaws.com/role-arn: arn:aws:iam::YOUR-ACCOUNT-ID:role/raylm
