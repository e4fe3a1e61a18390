{{/*
Values that are newer than chart 1.0.0 are missing after "helm upgrade --reuse-values", so templates write
(.Values.auth).enabled, which tolerates that.
*/}}

{{/* Longer names overflow the 52 characters that Kubernetes allows for the CronJob RELEASE-backup-check. */}}
{{- define "kvd.name" -}}
{{- $name := .Values.fullnameOverride | default .Release.Name -}}
{{- if not (regexMatch "^[a-z][a-z0-9-]{0,38}$" $name) -}}
{{- fail "the release name or fullnameOverride must start with a letter and have at most 39 lowercase letters, digits and hyphens" -}}
{{- end -}}
{{- if regexMatch "^(y|n|yes|no|on|off|true|false|null)$" $name -}}
{{- fail (printf "choose another release name: %s is a YAML keyword" $name) -}}
{{- end -}}
{{- $name -}}
{{- end -}}

{{- define "kvd.image" -}}
{{- $repository := required "set image.repository to the image that you built from deploy/Containerfile" .Values.image.repository -}}
{{- printf "%s:%s" $repository (.Values.image.tag | default .Chart.AppVersion) | quote -}}
{{- end -}}

{{- define "kvd.caConfigMap" -}}
{{- .Values.tls.caConfigMap | default (print (include "kvd.name" .) "-ca") | quote -}}
{{- end -}}

{{- define "kvd.secret" -}}
{{- .Values.tls.secretName | default (include "kvd.name" .) | quote -}}
{{- end -}}

{{/* The nodes' current container, as JSON. It is empty before installation, and under tools that only render the chart. */}}
{{- define "kvd.runningContainer" -}}
{{- lookup "apps/v1" "StatefulSet" .Release.Namespace (include "kvd.name" .) | dig "spec" "template" "spec" "containers" (list dict) | first | toJson -}}
{{- end -}}

{{/* Not empty if the values pin an image that lacks "kvctl kubernetes". Such pods have no lifecycle field. */}}
{{- define "kvd.hasOldImage" -}}
{{- $running := include "kvd.runningContainer" . | fromJson -}}
{{- $unchanged := and .Values.image.tag (eq (quote $running.image) (include "kvd.image" .)) (not $running.lifecycle) -}}
{{- $old := or $unchanged (regexMatch `^v?(0\.[1-4]|1\.0)\.0\b` .Values.image.tag) -}}
{{- if and $old (ne (toString (.Values.hooks).enabled) "true") }}true{{ end -}}
{{- end -}}

{{- define "kvd.hasHooks" -}}
{{- if not (or (eq (toString (.Values.hooks).enabled) "false") (include "kvd.hasOldImage" .)) }}true{{ end -}}
{{- end -}}

{{/* Certificate names beyond those of the pod and the headless Service. */}}
{{- define "kvd.extraHosts" -}}
{{- $hosts := .Values.tls.extraHosts -}}
{{- if (.Values.service).enabled -}}
  {{- $host := print (include "kvd.name" .) "-client" -}}
  {{- range list "" (print "." .Release.Namespace) ".svc" ".cluster.local" -}}
    {{- $host = print $host . -}}
    {{- $hosts = append $hosts $host -}}
  {{- end -}}
{{- end -}}
{{- join "," $hosts -}}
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
  {{- $peers = append $peers (printf "%[1]s-%[2]d=%[1]s-%[2]d.%[1]s.$(NAMESPACE).svc:7401" (include "kvd.name" $) .) -}}
{{- end -}}
{{- join "," $peers -}}
{{- end -}}

{{/* An object's labels and annotations. Takes root and app, and optionally labels and annotations. */}}
{{- define "kvd.metadata" -}}
labels:
  {{- merge (dict "app" .app) (.labels | default dict) (.root.Values.commonLabels | default dict) | toYaml | nindent 2 }}
{{- with merge (dict) (.annotations | default dict) (.root.Values.commonAnnotations | default dict) }}
annotations:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end -}}
