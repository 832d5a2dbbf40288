# A volume for the backups of the Helm chart. It is no part of the chart, so that it outlives a release.
# Add a storageClassName whose storage does not fail together with that of the nodes.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: a3-backups
spec:
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: 100Gi}}
