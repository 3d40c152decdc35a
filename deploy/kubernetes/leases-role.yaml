apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: tenure-leases
rules:
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [get, list, create, update, delete]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: tenure-leases
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: tenure-leases
subjects:
  - kind: ServiceAccount
    name: default  # the serviceAccountName of your pods
