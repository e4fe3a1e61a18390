# A three-node kvd cluster with TLS and authentication. Generate its credentials with secret.yaml, set your image in the
# StatefulSet, then run:
#
#   kubectl apply -f deploy/kubernetes/kvd.yaml
#   kubectl get secret kvd --output 'jsonpath={.data.admin\.token}' | base64 --decode >admin.token
#   kubectl get secret kvd --output 'jsonpath={.data.cluster\.crt}' | base64 --decode >cluster.crt
#
# See docs/operations/kubernetes.md for how to connect and scale. After new pods have joined, add them to
# --initial-cluster. Run "kvctl node remove" before you scale down. If your network plugin enforces
# NetworkPolicy, the ports are reachable only from this namespace.
#
# The rest of this file is generated from deploy/helm/kvd by "make manifests".
apiVersion: v1
kind: Service
metadata:
  name: kvd
  labels:
    app: kvd
spec:
  # Publish DNS records before the pods are ready, because nodes must reach each other to become ready.
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: kvd}
  ports:
    - {name: client, port: 7400}
    - {name: peer, port: 7401}
    - {name: http, port: 7402}
    - {name: etcd, port: 2379}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: kvd
  labels:
    app: kvd
spec:
  podSelector: {matchLabels: {app: kvd}}
  policyTypes: [Ingress]
  ingress:
    - from: [{podSelector: {matchLabels: {app: kvd}}}]
      ports: [{port: peer}]
    - from:
        - podSelector: {}
      ports:
        - port: client
        - port: http
        - port: etcd
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: kvd
  labels:
    app: kvd
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app: kvd}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: kvd
  labels:
    app: kvd
spec:
  replicas: 3
  serviceName: kvd
  # Bootstrapping needs all pods running. Updates still roll one pod at a time, provided that all pods have been ready
  # for minReadySeconds.
  podManagementPolicy: Parallel
  minReadySeconds: 30
  # After a scale-down, a volume may hold the last replica of a shard.
  persistentVolumeClaimRetentionPolicy: {whenScaled: Retain, whenDeleted: Retain}
  selector: {matchLabels: {app: kvd}}
  template:
    metadata:
      labels:
        app: kvd
    spec:
      # Covers the preStop hook (STOP_WAIT_SECONDS), and then 40 seconds to transfer leadership and write checkpoints.
      terminationGracePeriodSeconds: 340
      automountServiceAccountToken: false
      securityContext:
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        runAsGroup: 65532
        runAsNonRoot: true
        runAsUser: 65532
        seccompProfile:
          type: RuntimeDefault
      # Nodes on the same host would fail together. If you have fewer hosts than pods, see docs/operations/kubernetes.md.
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app: kvd}}}
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          nodeTaintsPolicy: Honor
          labelSelector: {matchLabels: {app: kvd}}
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector: {matchLabels: {app: kvd}}
      containers:
        - name: kvd
          image: "registry.example.com/kvd:1.6.0"
          args:
            - start
            - --name=$(POD)
            - --listen-client=:7400
            - --advertise-client=$(POD).kvd.$(NAMESPACE).svc:7400
            - --listen-peer=:7401
            - --advertise-peer=$(POD).kvd.$(NAMESPACE).svc:7401
            - --listen-http=:7402
            - --advertise-http=$(POD).kvd.$(NAMESPACE).svc:7402
            - --listen-etcd=:2379
            - --advertise-etcd=$(POD).kvd.$(NAMESPACE).svc:2379
            - --cluster-key-file=/etc/kvd/cluster.key # each pod derives its certificate from this key
            - --initial-cluster=kvd-0=kvd-0.kvd.$(NAMESPACE).svc:7401,kvd-1=kvd-1.kvd.$(NAMESPACE).svc:7401,kvd-2=kvd-2.kvd.$(NAMESPACE).svc:7401
          env:
            - {name: KVCTL_CA, value: /etc/kvd/cluster.crt}
            - {name: KVCTL_TOKEN_FILE, value: /etc/kvd/token} # for preStop and "kubectl exec"
            - name: POD
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - {name: STOP_WAIT_SECONDS, value: "300"}
            # Kubernetes 1.35 and later copy this label from the host to the pod. Otherwise the zone is empty.
            # If you have fewer hosts than pods, use {fieldPath: spec.nodeName}
            - name: KVD_ZONE
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
          ports:
            - {name: client, containerPort: 7400}
            - {name: peer, containerPort: 7401}
            - {name: http, containerPort: 7402}
            - {name: etcd, containerPort: 2379}
          # Keeps the node running while a quorum depends on it.
          lifecycle: {preStop: {exec: {command: [kvctl, kubernetes, await-stop]}}}
          livenessProbe:
            httpGet: {path: /livez, port: http}
            timeoutSeconds: 5
            failureThreshold: 6
            terminationGracePeriodSeconds: 40
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 5
            timeoutSeconds: 5
          resources:
            limits:
              memory: 2Gi
            requests:
              cpu: 500m
              memory: 2Gi
          # The memory budgets are set at startup.
          resizePolicy: [{resourceName: memory, restartPolicy: RestartContainer}]
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop:
              - ALL
            readOnlyRootFilesystem: true
          volumeMounts:
            - {name: data, mountPath: /var/lib/kvd}
            - {name: key, mountPath: /etc/kvd, readOnly: true}
      volumes:
        - name: key
          projected:
            defaultMode: 0440
            sources:
              - secret: {name: "kvd"}
              - secret: {name: "kvd", optional: true, items: [{key: operator.token, path: token}]}
              - secret: {name: kvd-operator, optional: true} # see docs/operations/kubernetes.md
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 20Gi}}
