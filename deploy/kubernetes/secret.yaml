# A Job that generates the credentials of the cluster in kvd.yaml: the Secret kvd, with the cluster key, cluster.crt, and
# the tokens admin.token, operator.token, backup.token and metrics.token. It keeps an existing Secret. Set your image,
# then run:
#
#   kubectl apply -f deploy/kubernetes/secret.yaml
#   kubectl wait job --selector app=kvd-secret --for condition=Complete
#   kubectl delete -f deploy/kubernetes/secret.yaml     # keeps the Secret
#
# The rest of this file is generated from deploy/helm/kvd by "make manifests".
apiVersion: v1
kind: ServiceAccount
metadata:
  name: kvd-secret
  labels:
    app: kvd-secret
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: kvd-secret
  labels:
    app: kvd-secret
# The Job can neither read nor replace a Secret.
rules: [{apiGroups: [""], resources: [secrets], verbs: [create]}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: kvd-secret
  labels:
    app: kvd-secret
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: kvd-secret}
subjects: [{kind: ServiceAccount, name: kvd-secret}]
---
# Generates the cluster key and the tokens, unless the Secret exists. Like the volumes, the Secret outlives the release.
# A Job's template is immutable, so each one gets its own name.
apiVersion: batch/v1
kind: Job
metadata:
  name: kvd-secret-4aa87961
  labels:
    app: kvd-secret
spec:
  template:
    metadata:
      labels:
        app: kvd-secret
    spec:
      restartPolicy: OnFailure
      securityContext:
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        runAsGroup: 65532
        runAsNonRoot: true
        runAsUser: 65532
        seccompProfile:
          type: RuntimeDefault
      serviceAccountName: kvd-secret
      containers:
        - name: create-secret
          image: "registry.example.com/kvd:1.6.0"
          command: [kvctl, kubernetes]
          args: [create-secret, kvd]
          terminationMessagePolicy: FallbackToLogsOnError
          resources:
            limits:
              cpu: 500m
              memory: 128Mi
            requests:
              cpu: 50m
              memory: 128Mi
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop:
              - ALL
            readOnlyRootFilesystem: true
