# Continuous backup of the cluster in kvd.yaml to an S3 bucket. A Deployment keeps the backup current, and a weekly
# CronJob verifies it and restores it into a temporary node. Set your image in both, and fill in a copy of
# deploy/systemd/backup.env with BACKUP=s3://BUCKET/PREFIX. Then run:
#
#   kubectl create secret generic kvd-backup --from-env-file=backup.env
#   kubectl apply -f deploy/kubernetes/backup.yaml
#
# To encrypt the backup, set KVCTL_KEY_FILE=/etc/kvd/backup.key in backup.env and create the secret below first.
# The pods ignore BACKUP_FLAGS, which older versions of backup.env use for the key.
#
#   openssl rand -hex 32 >backup.key     # keep a copy elsewhere: the backup cannot be restored without it
#   kubectl create secret generic kvd-backup-key --from-file=backup.key
#
# The rest of this file is generated from deploy/helm/kvd by "make manifests".
apiVersion: apps/v1
kind: Deployment
metadata:
  name: kvd-backup
  labels:
    app: kvd-backup
spec:
  replicas: 1
  selector: {matchLabels: {app: kvd-backup}}
  template:
    metadata:
      labels:
        app: kvd-backup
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
          args: [backup, follow, $(BACKUP), --keep=$(KEEP)]
          image: "registry.example.com/kvd:1.6.0"
          command: [kvctl]
          envFrom:
            - secretRef: {name: "kvd-backup"}
          env:
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - {name: KVCTL_ENDPOINTS, value: "kvd.$(NAMESPACE).svc:7400"}
            - {name: KVCTL_CA, value: /etc/kvd/ca.crt}
            - {name: KVCTL_TOKEN_FILE, value: /etc/kvd/token}
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop:
              - ALL
            readOnlyRootFilesystem: true
          volumeMounts:
            - {name: files, mountPath: /etc/kvd, readOnly: true}
            - {name: tmp, mountPath: /tmp}
          resources:
            requests:
              cpu: 100m
              memory: 256Mi
      volumes:
        - name: files
          projected:
            sources:
              - secret:
                  name: "kvd"
                  optional: true
                  items:
                    - {key: cluster.crt, path: ca.crt}
                    - {key: backup.token, path: token}
                    - {key: aws-credentials, path: aws-credentials}
                    - {key: backup.key, path: backup.key}
              - configMap: {name: "kvd-ca", optional: true} # overrides ca.crt
              - secret: {name: "kvd-backup-key", optional: true}
        - {name: tmp, emptyDir: {}} # the root is read-only
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: kvd-backup-check
  labels:
    app: kvd-backup
spec:
  schedule: "20 3 * * 0"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 1
      template:
        metadata:
          labels:
            app: kvd-backup
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          securityContext:
            fsGroup: 65532
            fsGroupChangePolicy: OnRootMismatch
            runAsGroup: 65532
            runAsNonRoot: true
            runAsUser: 65532
            seccompProfile:
              type: RuntimeDefault
          initContainers:
            - name: verify
              args: [backup, verify, $(BACKUP)]
              image: "registry.example.com/kvd:1.6.0"
              command: [kvctl]
              envFrom:
                - secretRef: {name: "kvd-backup"}
              env:
                - name: NAMESPACE
                  valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
                - {name: KVCTL_ENDPOINTS, value: "kvd.$(NAMESPACE).svc:7400"}
                - {name: KVCTL_CA, value: /etc/kvd/ca.crt}
                - {name: KVCTL_TOKEN_FILE, value: /etc/kvd/token}
              securityContext:
                allowPrivilegeEscalation: false
                capabilities:
                  drop:
                  - ALL
                readOnlyRootFilesystem: true
              volumeMounts:
                - {name: files, mountPath: /etc/kvd, readOnly: true}
                - {name: tmp, mountPath: /tmp}
              resources:
                requests:
                  cpu: 500m
                  memory: 1Gi
          containers:
            - name: drill
              args: [backup, drill, $(BACKUP)]
              image: "registry.example.com/kvd:1.6.0"
              command: [kvctl]
              envFrom:
                - secretRef: {name: "kvd-backup"}
              env:
                - name: NAMESPACE
                  valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
                - {name: KVCTL_ENDPOINTS, value: "kvd.$(NAMESPACE).svc:7400"}
                - {name: KVCTL_CA, value: /etc/kvd/ca.crt}
                - {name: KVCTL_TOKEN_FILE, value: /etc/kvd/token}
              securityContext:
                allowPrivilegeEscalation: false
                capabilities:
                  drop:
                  - ALL
                readOnlyRootFilesystem: true
              volumeMounts:
                - {name: files, mountPath: /etc/kvd, readOnly: true}
                - {name: tmp, mountPath: /tmp}
              resources:
                requests:
                  cpu: 500m
                  memory: 1Gi
          volumes:
            - name: files
              projected:
                sources:
                  - secret:
                      name: "kvd"
                      optional: true
                      items:
                        - {key: cluster.crt, path: ca.crt}
                        - {key: backup.token, path: token}
                        - {key: aws-credentials, path: aws-credentials}
                        - {key: backup.key, path: backup.key}
                  - configMap: {name: "kvd-ca", optional: true} # overrides ca.crt
                  - secret: {name: "kvd-backup-key", optional: true}
            - {name: tmp, emptyDir: {}} # the root is read-only
