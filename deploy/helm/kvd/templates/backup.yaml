{{- if .Values.backup.enabled }}
{{- $name := include "kvd.name" . -}}
{{- $pod := dict "root" . "user" "backup" -}}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}-backup
  {{- include "kvd.metadata" (dict "root" . "app" (print $name "-backup")) | nindent 2 }}
spec:
  replicas: 1
  selector: {matchLabels: {app: {{ $name }}-backup}}
  template:
    metadata:
      {{- include "kvd.podMetadata" (dict "root" . "app" (print $name "-backup")) | nindent 6 }}
    spec:
      {{- include "kvd.podDefaults" . | nindent 6 }}
      containers:
        - name: follow
          args: [backup, follow, $(BACKUP), --keep=$(KEEP)]
          {{- include "kvd.backupContainer" $pod | nindent 10 }}
          resources:
            {{- toYaml .Values.backup.resources | nindent 12 }}
      volumes:
        {{- include "kvd.backupVolumes" $pod | nindent 8 }}
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ $name }}-backup-check
  {{- include "kvd.metadata" (dict "root" . "app" (print $name "-backup")) | nindent 2 }}
spec:
  schedule: {{ quote .Values.backup.check.schedule }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 1
      template:
        metadata:
          {{- include "kvd.podMetadata" (dict "root" . "app" (print $name "-backup")) | nindent 10 }}
        spec:
          restartPolicy: Never
          {{- include "kvd.podDefaults" . | nindent 10 }}
          initContainers:
            - name: verify
              args: [backup, verify, $(BACKUP)]
              {{- include "kvd.backupContainer" $pod | nindent 14 }}
              resources:
                {{- toYaml .Values.backup.check.resources | nindent 16 }}
          containers:
            - name: drill
              args: [backup, drill, $(BACKUP)]
              {{- include "kvd.backupContainer" $pod | nindent 14 }}
              resources:
                {{- toYaml .Values.backup.check.resources | nindent 16 }}
          volumes:
            {{- include "kvd.backupVolumes" $pod | nindent 12 }}
{{- end }}
