apiVersion: v1
kind: ServiceAccount
metadata: {name: tenure-leases}  # Set this as the serviceAccountName of the pods that use tenure.
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: tenure-leases}
rules:
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [get, list, create, update, delete]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: tenure-leases}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: tenure-leases}
subjects:
  - {kind: ServiceAccount, name: tenure-leases}
