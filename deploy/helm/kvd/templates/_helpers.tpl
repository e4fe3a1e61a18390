{{/* Longer names overflow the 52 characters that Kubernetes allows for the CronJob RELEASE-backup-check. */}}
{{- define "kvd.name" -}}
{{- if not (regexMatch "^[a-z][a-z0-9-]{0,38}$" .Release.Name) -}}
{{- fail "the release name must start with a letter and have at most 39 lowercase letters, digits and hyphens" -}}
{{- end -}}
{{- if regexMatch "^(y|n|yes|no|on|off|true|false|null)$" .Release.Name -}}
{{- fail (printf "choose another release name: %s is a YAML keyword" .Release.Name) -}}
{{- end -}}
{{- .Release.Name -}}
{{- end -}}

{{- define "kvd.image" -}}
{{- $repository := required "set image.repository to the image that you built from deploy/Containerfile" .Values.image.repository -}}
{{- printf "%s:%s" $repository (.Values.image.tag | default .Chart.AppVersion) | quote -}}
{{- end -}}

{{- define "kvd.caConfigMap" -}}
{{- .Values.tls.caConfigMap | default (printf "%s-ca" .Release.Name) | quote -}}
{{- end -}}

{{/* The ports that a node listens on, as a JSON array. Each name is also the suffix of a --listen flag. */}}
{{- define "kvd.ports" -}}
{{- $ports := list (dict "name" "client" "port" 7400) (dict "name" "peer" "port" 7401) (dict "name" "http" "port" 7402) -}}
{{- range $name, $gateway := .Values.gateways -}}
  {{- if $gateway.enabled -}}
    {{- range $ports -}}
      {{- if eq (int .port) (int $gateway.port) -}}
        {{- fail (printf "gateways.%s.port: %v is already the %s port" $name .port .name) -}}
      {{- end -}}
    {{- end -}}
    {{- $ports = append $ports (dict "name" $name "port" $gateway.port) -}}
  {{- end -}}
{{- end -}}
{{- toJson $ports -}}
{{- end -}}

{{- define "kvd.initialCluster" -}}
{{- $peers := list -}}
{{- range until (int .Values.replicas) -}}
  {{- $peers = append $peers (printf "%[1]s-%[2]d=%[1]s-%[2]d.%[1]s.$(NAMESPACE).svc:7401" $.Release.Name .) -}}
{{- end -}}
{{- join "," $peers -}}
{{- end -}}

{{/* Fields shared by all pod specs. */}}
{{- define "kvd.podDefaults" -}}
automountServiceAccountToken: false
{{- with .Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- with .Values.nodeSelector }}
nodeSelector: {{ toJson . }}
{{- end }}
{{- with .Values.tolerations }}
tolerations: {{ toJson . }}
{{- end }}
{{- end -}}

{{- define "kvd.backupEnv" -}}
- name: NAMESPACE
  valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
- {name: KVCTL_ENDPOINTS, value: "{{ .Release.Name }}.$(NAMESPACE).svc:7400"}
{{- if .Values.tls.enabled }}
- {name: KVCTL_CA, value: /etc/kvd/ca.crt}
{{- end }}
{{- end -}}

{{- define "kvd.backupFiles" -}}
- name: files
  projected:
    sources:
      {{- if .Values.tls.enabled }}
      - configMap: {name: {{ include "kvd.caConfigMap" . }}}
      {{- end }}
      - secret: {name: {{ .Values.backup.keySecretName | default (printf "%s-backup-key" .Release.Name) | quote }}, optional: true}
{{- end -}}
