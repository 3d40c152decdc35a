# Three replicas of the image that the Containerfile builds: see docs/commands.md.
# The names are those of docs/raft-group.md, so that its commands for scaling, maintenance and recovery apply.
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
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: shop
spec:
  # Any pod may be a voter, so evict only one at a time, however many replicas there are.
  maxUnavailable: 1
  selector:
    matchLabels: {app: shop}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: shop
spec:
  serviceName: shop
  # Three or more. Three of them vote.
  replicas: 3
  # Start the pods in parallel, because a restarted one is not ready until the Raft group has a quorum.
  podManagementPolicy: Parallel
  # A new pod must stay ready for this long before the next old one is stopped.
  minReadySeconds: 5
  selector:
    matchLabels: {app: shop}
  template:
    metadata:
      labels: {app: shop}
    spec:
      automountServiceAccountToken: false
      # This covers --grace and TENURE_DRAIN_TIMEOUT.
      terminationGracePeriodSeconds: 90
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      # Spread the pods across machines, so that one machine does not get a majority of the votes.
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: DoNotSchedule
          # An evicted pod waits for a third machine. Delete this line on a cluster with fewer than three.
          minDomains: 3
          nodeTaintsPolicy: Honor
          labelSelector:
            matchLabels: {app: shop}
      containers:
        - name: shop
          image: consumer:1.0
          env:
            - {name: TENURE_DISCOVER, value: "shop:7101"}
            - {name: TENURE_SECRET_FILE, value: /etc/shop/shop.secret}
            # The group spreads its votes over the zones, so treat each machine as one.
            - name: TENURE_ZONE
              valueFrom:
                fieldRef: {fieldPath: spec.nodeName}
            - name: POD_NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            # The pod's name lasts as long as its volume, unlike its IP address.
            - {name: TENURE_ADVERTISE, value: "$(POD_NAME).shop:7101"}
            # Create this ConfigMap once the group has formed: see docs/raft-group.md.
            - name: TENURE_CLUSTER_ID
              valueFrom:
                configMapKeyRef: {name: shop-group, key: id, optional: true}
          ports:
            - {name: http, containerPort: 8000}
            - {name: tenure, containerPort: 7101}
          # Readiness paces a rollout. Both probes ask tenure, because the program does not run on a standby.
          readinessProbe:
            httpGet: {path: /ready, port: http}
            periodSeconds: 2
            timeoutSeconds: 5
          livenessProbe:
            httpGet: {path: /metrics, port: http}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          resources:
            # A busy machine shares its CPU time in proportion to the requests. tenure needs 100m to renew its
            # leases in time there, so add what your own code needs.
            requests: {cpu: 100m, memory: 256Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/tenure}
            - {name: secret, mountPath: /etc/shop, readOnly: true}
      volumes:
        - name: secret
          secret: {secretName: shop, defaultMode: 0440}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 2Gi}
