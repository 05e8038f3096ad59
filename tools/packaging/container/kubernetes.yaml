# Three nodes with TLS and a password, for clients in the same namespace. Needs Kubernetes 1.28, and your image below:
#
#   coraclectl certs certs --node coracle-1.coracle,coracle-2.coracle,coracle-3.coracle
#   (umask 077 && openssl rand -hex 32 >password)
#   d=certs/coracle-1.coracle
#   kubectl create secret generic coracle --from-file=password,$d/ca.crt,node.crt=$d/tls.crt,node.key=$d/tls.key
#   kubectl apply -f kubernetes.yaml
#   kubectl exec coracle-1 -- coraclectl health
apiVersion: v1
kind: Service
metadata: { name: coracle }
spec:
  clusterIP: None
  # Nodes become ready only after they have found each other.
  publishNotReadyAddresses: true
  selector: { app: coracle }
  ports:
    - { name: client, port: 7001 }
    - { name: metrics, port: 9101 }
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: { name: coracle }
spec:
  maxUnavailable: 1
  selector: { matchLabels: { app: coracle } }
---
apiVersion: apps/v1
kind: StatefulSet
metadata: { name: coracle }
spec:
  serviceName: coracle
  # Members change with coraclectl, not by scaling.
  replicas: 3
  ordinals: { start: 1 }
  podManagementPolicy: Parallel
  minReadySeconds: 10
  selector: { matchLabels: { app: coracle } }
  template:
    metadata: { labels: { app: coracle } }
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      # Covers the preStop hook. Raise both if a node can take longer to catch up.
      terminationGracePeriodSeconds: 660
      securityContext:
        runAsNonRoot: true
        fsGroup: 10001
        # This profile denies io_uring, and nodes do without. For full speed, copy seccomp.json to
        # /var/lib/kubelet/seccomp/coracle.json on each host and use { type: Localhost, localhostProfile: coracle.json }.
        seccompProfile: { type: RuntimeDefault }
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: DoNotSchedule
          labelSelector: { matchLabels: { app: coracle } }
      containers:
        - name: coracle
          image: coracle:0.5.0
          args:
            - serve
            - --id=$(ID)
            - --data-dir=/data/node
            - --member=1=coracle-1.coracle:7001,coracle-1.coracle:8001
            - --member=2=coracle-2.coracle:7001,coracle-2.coracle:8001
            - --member=3=coracle-3.coracle:7001,coracle-3.coracle:8001
            - --listen=0.0.0.0
            - --admin=0.0.0.0:9001
            - --metrics=0.0.0.0:9101
            - --spread-leaders
            - --requirepass-file=/secrets/password
            - --tls-ca=$(CORACLE_TLS_CA)
            - --tls-cert=$(CORACLE_TLS_CERT)
            - --tls-key=$(CORACLE_TLS_KEY)
            - --log-format=json
          env:
            - name: ID
              valueFrom: { fieldRef: { fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']" } }
            - { name: CORACLE_ADMIN, value: "coracle-$(ID).coracle:9001" }
            - { name: CORACLE_TLS_CA, value: /secrets/ca.crt }
            - { name: CORACLE_TLS_CERT, value: /secrets/node.crt }
            - { name: CORACLE_TLS_KEY, value: /secrets/node.key }
          startupProbe: { httpGet: { path: /healthz, port: 9101 }, periodSeconds: 5, timeoutSeconds: 5, failureThreshold: 360 }
          livenessProbe: { httpGet: { path: /healthz, port: 9101 }, timeoutSeconds: 5, failureThreshold: 6 }
          readinessProbe: { httpGet: { path: /readyz, port: 9101 }, timeoutSeconds: 5 }
          # Delays a restart or an eviction while the other nodes could not accept writes without this one.
          lifecycle:
            preStop: { exec: { command: [coraclectl, health, --safe-to-stop, --wait, --timeout-s=600] } }
          # The node derives its own memory limit from this one. Without it, it would count on the whole host.
          resources: { requests: { cpu: "1", memory: 1Gi }, limits: { memory: 1Gi } }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          volumeMounts:
            - { name: data, mountPath: /data }
            - { name: secrets, mountPath: /secrets, readOnly: true }
      volumes:
        - { name: secrets, secret: { secretName: coracle } }
  volumeClaimTemplates:
    - metadata: { name: data }
      spec:
        accessModes: [ReadWriteOnce]
        resources: { requests: { storage: 10Gi } }
