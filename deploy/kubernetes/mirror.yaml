# Runs the cluster in kvd.yaml (west) as a standby of another cluster (east). Set your image, and put contexts.yaml in a
# directory together with the files it refers to:
#
#   contexts:
#     west: {endpoints: ["kvd.default.svc:7400"], ca: west.crt, token-file: west.token}
#     east: {endpoints: ["kvd.east.example.com:7400"], ca: east.crt, token-file: east.token}
#
# Then run:
#
#   kubectl create secret generic kvd-mirror --from-file=DIRECTORY
#   kubectl apply -f deploy/kubernetes/mirror.yaml
#
# The rest of this file is generated from deploy/helm/kvd by "make manifests".
apiVersion: apps/v1
kind: Deployment
metadata:
  name: kvd-mirror
  labels:
    app: kvd-mirror
spec:
  replicas: 2 # one active, one passive
  selector: {matchLabels: {app: kvd-mirror}}
  template:
    metadata:
      labels:
        app: kvd-mirror
    spec:
      automountServiceAccountToken: false
      securityContext:
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        runAsGroup: 65532
        runAsNonRoot: true
        runAsUser: 65532
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: follow
          image: "registry.example.com/kvd:1.6.0"
          command: [kvctl]
          args: ["--context=west", mirror, follow, "east"]
          env:
            - {name: KVCTL_CONFIG, value: /etc/kvd/contexts.yaml}
          resources:
            requests:
              cpu: 100m
              memory: 256Mi
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop:
              - ALL
            readOnlyRootFilesystem: true
          volumeMounts:
            - {name: contexts, mountPath: /etc/kvd, readOnly: true}
      volumes:
        - {name: contexts, secret: {secretName: "kvd-mirror", defaultMode: 0440}}
