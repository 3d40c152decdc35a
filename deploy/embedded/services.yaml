# Apply this together with either deployment.yaml or statefulset.yaml: see docs/raft-group.md.
# The replicas find each other through this Service, whose name resolves to the addresses of all pods.
apiVersion: v1
kind: Service
metadata:
  name: shop
spec:
  clusterIP: None
  # The replicas must find each other before any of them is ready.
  publishNotReadyAddresses: true
  selector: {app: shop}
  ports:
    - {name: tenure, port: 7101}
---
# Web requests go to ready pods only.
apiVersion: v1
kind: Service
metadata:
  name: shop-web
spec:
  selector: {app: shop}
  ports:
    - {name: http, port: 80, targetPort: http}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: shop
spec:
  # Any pod may be a voter, so evict only one at a time, however many replicas there are.
  maxUnavailable: 1
  selector:
    matchLabels: {app: shop}
