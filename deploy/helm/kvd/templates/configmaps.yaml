{{- $name := include "kvd.name" . -}}
{{- if include "kvd.hasHooks" . }}
---
# The peer list is outside the pod template, so that changing replicas restarts no pod.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-peers
  {{- include "kvd.metadata" (dict "root" . "app" $name) | nindent 2 }}
data:
  KVD_INITIAL_CLUSTER: {{ include "kvd.initialCluster" . | replace "$(NAMESPACE)" .Release.Namespace }}
{{- end }}
{{- if eq (include "kvd.users" .) "chart" }}
{{- $users := deepCopy (.Values.auth.users | default dict) }}
{{- range $user, $role := dict "admin" "admin" "operator" "operate" "backup" "backup" "metrics" "view" }}
  {{- if hasKey $users $user }}{{ fail (printf "auth.users.%s is defined by the chart: choose another name" $user) }}{{ end }}
  {{- $_ := set $users $user (dict "roles" (list $role) "token-file" (print $user ".token")) }}
{{- end }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-users
  {{- include "kvd.metadata" (dict "root" . "app" $name) | nindent 2 }}
data:
  users.yaml: |
    {{- dict "users" $users "roles" (.Values.auth.roles | default dict) | toYaml | nindent 4 }}
{{- end }}
