{{/* Takes root and app. */}}
{{- define "kvd.podMetadata" -}}
{{- include "kvd.metadata" (dict "root" .root "app" .app "labels" .root.Values.podLabels "annotations" .root.Values.podAnnotations) -}}
{{- end -}}

{{- define "kvd.serviceAccount" -}}
{{- if (.Values.serviceAccount).name }}{{ .Values.serviceAccount.name }}
{{- else if (.Values.serviceAccount).create }}{{ include "kvd.name" . }}
{{- end -}}
{{- end -}}

{{- define "kvd.podSecurityContext" -}}
{{- $user := .Values.podSecurityContext | default (dict "runAsUser" 65532 "runAsGroup" 65532 "fsGroup" 65532) -}}
{{- mergeOverwrite (dict "runAsNonRoot" true "fsGroupChangePolicy" "OnRootMismatch" "seccompProfile" (dict "type" "RuntimeDefault")) $user | toYaml -}}
{{- end -}}

{{- define "kvd.securityContext" -}}
{{- $restricted := dict "allowPrivilegeEscalation" false "readOnlyRootFilesystem" true "capabilities" (dict "drop" (list "ALL")) -}}
securityContext:
  {{- mergeOverwrite $restricted (.Values.securityContext | default dict) | toYaml | nindent 2 }}
{{- end -}}

{{/* Fields shared by all pod specs. */}}
{{- define "kvd.podDefaults" -}}
automountServiceAccountToken: false
{{- with include "kvd.serviceAccount" . }}
serviceAccountName: {{ quote . }}
{{- end }}
{{- with .Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- range $field, $value := pick .Values "nodeSelector" "tolerations" "priorityClassName" }}
{{- if $value }}
{{ $field }}: {{ toJson $value }}
{{- end }}
{{- end }}
securityContext:
  {{- include "kvd.podSecurityContext" . | nindent 2 }}
{{- end -}}

{{/* Connects kvctl to the cluster, with the files of kvd.clientSources. */}}
{{- define "kvd.clientEnv" -}}
- name: NAMESPACE
  valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
- {name: KVCTL_ENDPOINTS, value: "{{ include "kvd.name" . }}.$(NAMESPACE).svc:7400"}
{{- if .Values.tls.enabled }}
- {name: KVCTL_CA, value: /etc/kvd/ca.crt}
{{- end }}
{{- end -}}

{{/*
Projects the CA, a user's token and further keys of the Secret, but never the cluster key. Takes root, user and keys.
The sources are optional, because a hook may run before they exist.
*/}}
{{- define "kvd.clientSources" -}}
- secret:
    name: {{ include "kvd.secret" .root }}
    optional: true
    items:
      - {key: cluster.crt, path: ca.crt}
      {{- if ne (include "kvd.users" .root) "none" }}
      - {key: {{ .user }}.token, path: token}
      {{- end }}
      {{- range .keys }}
      - {key: {{ . }}, path: {{ . }}}
      {{- end }}
- configMap: {name: {{ include "kvd.caConfigMap" .root }}, optional: true} # overrides ca.crt
{{- end -}}

{{/* Fields shared by the containers that use the bucket. Takes root, and restores if it is the restore Job. */}}
{{- define "kvd.backupContainer" -}}
{{- $backup := .root.Values.backup -}}
{{- $hasURL := or $backup.url .restores -}}
image: {{ include "kvd.image" .root }}
command: [kvctl]
envFrom:
  - secretRef: {name: {{ $backup.secretName | default (print (include "kvd.name" .root) "-backup") | quote }}{{ if $hasURL }}, optional: true{{ end }}}
env:
  {{- include "kvd.clientEnv" .root | nindent 2 }}
  {{- if ne (include "kvd.users" .root) "none" }}
  - {name: KVCTL_TOKEN_FILE, value: /etc/kvd/token}
  {{- end }}
  {{- if eq (include "kvd.users" .root) "chart" }}
  - {name: KVCTL_TOKEN} # a token in backup.env would take precedence over the file
  {{- end }}
  {{- if $backup.url }}
  - {name: BACKUP, value: {{ quote $backup.url }}}
  - {name: KEEP, value: {{ $backup.keep | default "168h" }}}
  {{- end }}
  {{- if $hasURL }}
  - {name: HOME, value: /etc/kvd} # for .aws/credentials, which may be absent, unlike a file that a variable names
  {{- end }}
  {{- if $backup.encrypted }}
  - {name: KVCTL_KEY_FILE, value: /etc/kvd/backup.key}
  {{- end }}
  {{- range $backup.extraEnv }}
  - {{ toJson . }}
  {{- end }}
{{ include "kvd.securityContext" .root }}
volumeMounts:
  - {name: files, mountPath: /etc/kvd, readOnly: true}
  - {name: tmp, mountPath: /tmp}
  {{- range $backup.extraVolumeMounts }}
  - {{ toJson . }}
  {{- end }}
{{- end -}}

{{/* Takes root and user. */}}
{{- define "kvd.backupVolumes" -}}
- name: files
  projected:
    sources:
      {{- include "kvd.clientSources" (dict "root" .root "user" .user "keys" (list "aws-credentials" "backup.key")) | nindent 6 }}
      {{- if or .root.Values.backup.url (.root.Values.restore).from }}
      - secret: {name: {{ include "kvd.secret" .root }}, optional: true, items: [{key: aws-credentials, path: .aws/credentials}]}
      {{- end }}
      - secret: {name: {{ .root.Values.backup.keySecretName | default (print (include "kvd.name" .root) "-backup-key") | quote }}, optional: true}
- {name: tmp, emptyDir: {}} # the root is read-only
{{- range .root.Values.backup.extraVolumes }}
- {{ toJson . }}
{{- end }}
{{- end -}}
