{{- define "kvd.restorePod" -}}
{{- $pod := dict "root" . "app" (print (include "kvd.name" .) "-restore") "user" "admin" "restores" true -}}
metadata:
  {{- include "kvd.podMetadata" $pod | nindent 2 }}
spec:
  restartPolicy: OnFailure
  {{- include "kvd.podDefaults" . | nindent 2 }}
  containers:
    - name: restore
      args:
        - backup
        - restore
        - {{ quote .Values.restore.from }}
        - --initial
        {{- with .Values.restore.cluster }}
        - --cluster={{ . }}
        {{- end }}
        {{- with .Values.restore.asOf }}
        - {{ print "--as-of=" . | quote }}
        {{- end }}
      {{- include "kvd.backupContainer" $pod | nindent 6 }}
      resources:
        {{- toYaml .Values.backup.resources | nindent 8 }}
  volumes:
    {{- include "kvd.backupVolumes" $pod | nindent 4 }}
{{- end -}}

{{- if (.Values.restore).from }}
{{- $name := print (include "kvd.name" .) "-restore" }}
{{- $template := include "kvd.restorePod" . }}
# This is not a hook, because hooks wait for ready pods and pods may wait for the restore. A Job's template is immutable,
# so each one gets its own name. The command resumes an interrupted restore, and does nothing once it is complete.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-{{ sha256sum $template | trunc 8 }}
  {{- include "kvd.metadata" (dict "root" . "app" $name) | nindent 2 }}
spec:
  backoffLimit: 1000
  template:
    {{- $template | nindent 4 }}
{{- end }}
