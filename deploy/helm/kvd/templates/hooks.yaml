{{- if include "kvd.hasHooks" . }}
{{- $name := include "kvd.name" . }}
{{- $prepare := list "prepare" (printf "%s.%s.svc" $name .Release.Namespace) (toString (int .Values.replicas)) }}

{{- /* A rollback does not require ready pods, because it usually repairs them. */}}
{{- $hooks := dict "pre-rollback" $prepare "pre-upgrade" (append $prepare (printf "--require-ready=%t" (not (.Values.updates).allowUnready))) }}
{{- if (.Values.updates).finalize }}
  {{- $_ := set $hooks "post-upgrade" (list "finalize") }}
{{- end }}

{{- /* An installation that takes over running pods is an upgrade too. */}}
{{- $adopts := and .Release.IsInstall (include "kvd.runningContainer" . | fromJson) }}

{{- /* An account that the chart creates may not exist yet. */}}
{{- $root := . }}
{{- if (.Values.serviceAccount).create }}
  {{- $root = dict "Values" (omit .Values "serviceAccount") }}
{{- end }}

{{- range $hook, $args := $hooks }}
{{- $event := ternary $hook (replace "upgrade" "install" $hook) (not $adopts) }}
{{- $annotations := dict "helm.sh/hook" $event "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-{{ $hook }}
  {{- include "kvd.metadata" (dict "root" $ "app" (print $name "-hook") "annotations" $annotations) | nindent 2 }}
spec:
  # A retry after Helm has given up could undo the work of a later hook.
  backoffLimit: 0
  ttlSecondsAfterFinished: 86400
  {{- if eq $hook "post-upgrade" }}
  # If this upgrade is abandoned, the Job must not stay around to finalize a later one.
  activeDeadlineSeconds: {{ mul $.Values.replicas 300 }}
  {{- end }}
  template:
    metadata:
      {{- include "kvd.podMetadata" (dict "root" $ "app" (print $name "-hook")) | nindent 6 }}
    spec:
      restartPolicy: Never
      {{- include "kvd.podDefaults" $root | nindent 6 }}
      containers:
        - name: {{ first $args }}
          image: {{ include "kvd.image" $ }}
          command: [kvctl, kubernetes]
          args: {{ toJson $args }}
          env:
            {{- include "kvd.clientEnv" $ | nindent 12 }}
            - {name: KVCTL_TOKEN_FILE, value: /etc/kvd/token}
          terminationMessagePolicy: FallbackToLogsOnError
          resources:
            {{- ($.Values.hooks).resources | default $.Values.backup.resources | toYaml | nindent 12 }}
          {{- include "kvd.securityContext" $ | nindent 10 }}
          volumeMounts: [{name: files, mountPath: /etc/kvd, readOnly: true}]
      volumes:
        - name: files
          projected:
            sources:
              {{- include "kvd.clientSources" (dict "root" $ "user" "operator") | nindent 14 }}
              {{- if ne (include "kvd.users" $) "chart" }}
              - secret: {name: {{ $name }}-operator, optional: true}
              {{- end }}
{{- end }}
{{- end }}
