{{- if .Values.backup.enabled }}
{{- $name := include "kvd.name" . -}}
{{- $secret := .Values.backup.secretName | default (printf "%s-backup" $name) -}}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}-backup
  labels: {app: {{ $name }}-backup}
spec:
  replicas: 1
  selector: {matchLabels: {app: {{ $name }}-backup}}
  template:
    metadata:
      labels: {app: {{ $name }}-backup}
    spec:
      {{- include "kvd.podDefaults" . | nindent 6 }}
      securityContext: {runAsNonRoot: true, runAsUser: 65532, runAsGroup: 65532, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: follow
          image: {{ include "kvd.image" . }}
          command: [kvctl]
          args: [backup, follow, $(BACKUP), --keep=$(KEEP)]
          envFrom: [{secretRef: {name: {{ quote $secret }}}}]
          env:
            {{- include "kvd.backupEnv" . | nindent 12 }}
          resources:
            {{- toYaml .Values.backup.resources | nindent 12 }}
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: files, mountPath: /etc/kvd, readOnly: true}
            - {name: tmp, mountPath: /tmp}
      volumes:
        {{- include "kvd.backupFiles" . | nindent 8 }}
        - {name: tmp, emptyDir: {}}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $name }}-backup-check
  labels: {app: {{ $name }}-backup}
spec:
  schedule: {{ quote .Values.backup.check.schedule }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 1
      template:
        metadata:
          labels: {app: {{ $name }}-backup}
        spec:
          restartPolicy: Never
          {{- include "kvd.podDefaults" . | nindent 10 }}
          securityContext: {runAsNonRoot: true, runAsUser: 65532, runAsGroup: 65532, seccompProfile: {type: RuntimeDefault}}
          initContainers:
            - name: verify
              image: &image {{ include "kvd.image" . }}
              command: [kvctl]
              args: [backup, verify, $(BACKUP)]
              envFrom: &settings [{secretRef: {name: {{ quote $secret }}}}]
              securityContext: &confined {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
              volumeMounts: &mounts
                - {name: files, mountPath: /etc/kvd, readOnly: true}
                - {name: tmp, mountPath: /tmp}
          containers:
            - name: drill
              image: *image
              command: [kvctl]
              args: [backup, drill, $(BACKUP)]
              envFrom: *settings
              env: # the cluster that records the time of the last drill
                {{- include "kvd.backupEnv" . | nindent 16 }}
              resources:
                {{- toYaml .Values.backup.check.resources | nindent 16 }}
              securityContext: *confined
              volumeMounts: *mounts
          volumes:
            {{- include "kvd.backupFiles" . | nindent 12 }}
            - {name: tmp, emptyDir: {}} # data directory of the temporary node; the root is read-only
{{- end }}
