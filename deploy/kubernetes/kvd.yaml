# A cluster of three kvd nodes. First give the StatefulSet the name of your image, then:
#
#   kvctl cert create-key cluster.key
#   kubectl create secret generic kvd --from-file=cluster.key --from-file=cluster.crt
#   kubectl apply -f deploy/kubernetes/kvd.yaml
#
# docs/operations/deployment.md says how to use the cluster, and how to scale it. Once new pods have joined, add them to
# --initial-cluster. Scale down only after "kvctl node remove". The NetworkPolicy keeps the ports to this
# namespace, if your network applies policies.
apiVersion: v1
kind: Service
metadata:
  name: kvd
  labels: {app: kvd}
spec:
  # Each pod has a name in DNS, also before it is ready: the nodes need each other to become so.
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
  labels: {app: kvd}
spec:
  podSelector: {matchLabels: {app: kvd}}
  policyTypes: [Ingress]
  ingress:
    - from: [{podSelector: {matchLabels: {app: kvd}}}]
      ports: [{port: peer}]
    - from: [{podSelector: {}}]
      ports: [{port: client}, {port: http}, {port: etcd}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: kvd
  labels: {app: kvd}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app: kvd}}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: kvd
  labels: {app: kvd}
spec:
  replicas: 3
  serviceName: kvd
  # The first start needs all nodes at once. Updates still go from pod to pod, if all are ready at first.
  podManagementPolicy: Parallel
  minReadySeconds: 30
  # A volume of a pod that is scaled away may have the last copy of something.
  persistentVolumeClaimRetentionPolicy: {whenScaled: Retain, whenDeleted: Retain}
  selector: {matchLabels: {app: kvd}}
  template:
    metadata:
      labels: {app: kvd}
    spec:
      # A node hands its leaderships over, and writes its checkpoints.
      terminationGracePeriodSeconds: 40
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      # Two nodes on one machine would fail together. With fewer machines than pods: docs/operations/deployment.md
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
          image: registry.example.com/kvd:1.0.0
          args:
            - start
            - --name=$(POD)
            - --listen-client=:7400
            - --listen-peer=:7401
            - --listen-http=:7402
            - --listen-etcd=:2379 # for etcd clients: docs/compatibility/etcd.md
            - --advertise-client=$(POD).kvd.$(NAMESPACE).svc:7400
            - --advertise-peer=$(POD).kvd.$(NAMESPACE).svc:7401
            - --advertise-http=$(POD).kvd.$(NAMESPACE).svc:7402
            - --advertise-etcd=$(POD).kvd.$(NAMESPACE).svc:2379
            - --cluster-key-file=/etc/kvd/cluster.key # each pod makes its own certificate from it
            - --initial-cluster=kvd-0=kvd-0.kvd.$(NAMESPACE).svc:7401,kvd-1=kvd-1.kvd.$(NAMESPACE).svc:7401,kvd-2=kvd-2.kvd.$(NAMESPACE).svc:7401
          env:
            - {name: KVCTL_CA, value: /etc/kvd/cluster.crt}
            - {name: KVCTL_TOKEN_FILE, value: /etc/kvd/token} # for "kubectl exec", once users have rights
            - name: POD
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            # Kubernetes gives pods this label of their machine from 1.35 on. Without it, it is empty.
            # With fewer machines than pods write {fieldPath: spec.nodeName}
            - name: KVD_ZONE
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
          ports:
            - {name: client, containerPort: 7400}
            - {name: peer, containerPort: 7401}
            - {name: http, containerPort: 7402}
            - {name: etcd, containerPort: 2379}
          livenessProbe:
            httpGet: {path: /livez, port: http}
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 5
            timeoutSeconds: 5
          resources:
            requests: {cpu: 500m, memory: 2Gi}
            limits: {memory: 2Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/kvd}
            - {name: key, mountPath: /etc/kvd, readOnly: true}
      volumes:
        - name: key
          projected:
            defaultMode: 0440
            sources:
              - secret: {name: kvd}
              - secret: {name: kvd-operator, optional: true} # docs/operations/deployment.md says how to make it
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 20Gi}}
