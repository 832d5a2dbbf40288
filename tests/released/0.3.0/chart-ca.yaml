---
# Source: a3/templates/ca.yaml
apiVersion: v1
kind: Secret
metadata:
  name: a3-ca
  labels:
    app.kubernetes.io/name: a3
    app.kubernetes.io/instance: "a3"
  annotations:
    # The volumes outlive an uninstall, and their access tokens need this CA.
    helm.sh/resource-policy: keep
data:
  # A node derives the certificate of the CA from its key.
  cluster.pem: LS0tLS1CRUdJTiBFQyBQUklWQVRFIEtFWS0tLS0tCk1IY0NBUUVFSUZsUW5rbDRUVCtERUpwMkRYMWNNVmZqdTNza2N6cGlTeVRDZm1oREdNQS9vQW9HQ0NxR1NNNDkKQXdFSG9VUURRZ0FFbTNSZGZSdWlOSmNxZzVCcjg0cEtQM0JaRFVnajV5dWovVEJ0eEd1THJxOUpHNmJrNGd3dAp3VHFZYTdPdC9kQWhjTmVMY0NCZ0lBK3NGRUgrNmtFQ3Z3PT0KLS0tLS1FTkQgRUMgUFJJVkFURSBLRVktLS0tLQo=
