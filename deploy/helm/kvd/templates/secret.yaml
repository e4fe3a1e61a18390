{{- define "kvd.secretPod" -}}
{{- $name := print (include "kvd.name" .) "-secret" -}}
metadata:
  {{- include "kvd.podMetadata" (dict "root" . "app" $name) | nindent 2 }}
spec:
  restartPolicy: OnFailure
  {{- $defaults := include "kvd.podDefaults" . | fromYaml }}
  {{- mergeOverwrite (omit $defaults "automountServiceAccountToken") (dict "serviceAccountName" $name) | toYaml | nindent 2 }}
  containers:
    - name: create-secret
      image: {{ include "kvd.image" . }}
      command: [kvctl, kubernetes]
      args: [create-secret, {{ include "kvd.name" . }}]
      terminationMessagePolicy: FallbackToLogsOnError
      resources:
        {{- (.Values.hooks).resources | default .Values.backup.resources | toYaml | nindent 8 }}
      {{- include "kvd.securityContext" . | nindent 6 }}
{{- end -}}

{{- if include "kvd.createsSecret" . }}
{{- $name := print (include "kvd.name" .) "-secret" }}
{{- $metadata := include "kvd.metadata" (dict "root" . "app" $name) }}
{{- $template := include "kvd.secretPod" . }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  {{- $metadata | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  {{- $metadata | nindent 2 }}
# The Job can neither read nor replace a Secret.
rules: [{apiGroups: [""], resources: [secrets], verbs: [create]}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}
  {{- $metadata | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects: [{kind: ServiceAccount, name: {{ $name }}}]
---
# Generates the cluster key and the tokens, unless the Secret exists. Like the volumes, the Secret outlives the release.
# A Job's template is immutable, so each one gets its own name.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-{{ sha256sum $template | trunc 8 }}
  {{- $metadata | nindent 2 }}
spec:
  template:
    {{- $template | nindent 4 }}
{{- end }}
