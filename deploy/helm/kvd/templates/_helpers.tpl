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

{{- define "kvd.hasHooks" -}}
{{- if ne (toString (.Values.hooks).enabled) "false" }}true{{ end -}}
{{- end -}}

{{/*
Where the users of a new cluster come from:
  chart   The ConfigMap RELEASE-users, with the tokens in the Secret.
  secret  cluster.users.yaml in the Secret. A cluster that has enabled authentication later needs none.
  none    The operator has opted out, or the cluster exists already.
With cert-manager there is no cluster key to find the users by, so "auto" depends on whether the cluster is new.
*/}}
{{- define "kvd.users" -}}
{{- $enabled := toString (.Values.auth).enabled -}}
{{- $running := include "kvd.runningContainer" . | fromJson -}}
{{- if eq $enabled "true" }}chart
{{- else if or (eq $enabled "false") (not .Values.tls.enabled) }}none
{{- else if not .Values.tls.issuerRef }}secret
{{- else if or (and .Release.IsInstall (not $running)) (has "--initial-users=/etc/kvd/users.yaml" ($running.args | default list)) }}chart
{{- else }}none
{{- end -}}
{{- end -}}

{{/* The Secret's keys, as a JSON array. It is empty if there is no Secret, and under tools that only render the chart. */}}
{{- define "kvd.secretKeys" -}}
{{- lookup "v1" "Secret" .Release.Namespace (.Values.tls.secretName | default (include "kvd.name" .)) | dig "data" dict | keys | toJson -}}
{{- end -}}

{{/* Not empty if the Secret has tokens for the chart's users, or is yet to be created with them. */}}
{{- define "kvd.hasTokens" -}}
{{- $users := include "kvd.users" . -}}
{{- if eq $users "chart" }}true
{{- else if eq $users "secret" }}
  {{- $keys := include "kvd.secretKeys" . | fromJsonArray }}
  {{- if or (not $keys) (has "cluster.users.yaml" $keys) (has "metrics.token" $keys) }}true{{ end }}
{{- end -}}
{{- end -}}

{{/* Not empty if a Job creates the Secret. A new key would lock out the clients of pods that still run with a deleted one. */}}
{{- define "kvd.createsSecret" -}}
{{- $needed := or (eq (include "kvd.users" .) "chart") (and .Values.tls.enabled (not .Values.tls.issuerRef)) -}}
{{- if and $needed (not .Values.tls.secretName) -}}
  {{- $serving := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "kvd.name" .) | dig "status" "readyReplicas" 0 -}}
  {{- if not (or $serving (include "kvd.secretKeys" . | fromJsonArray)) }}true{{ end -}}
{{- end -}}
{{- end -}}

{{/* The command after which all pods start with the new image together. Without the Service, no pod waits for another. */}}
{{- define "kvd.stopCommand" -}}
kubectl --namespace {{ .Release.Namespace }} delete service/{{ include "kvd.name" . }} statefulset/{{ include "kvd.name" . }} --cascade=foreground
{{- end -}}

{{/* The oldest release whose pods can run next to those of this one. TestPreviousReleaseAgrees checks it. */}}
{{- define "kvd.previousRelease" -}}1.5{{- end -}}

{{/* Not empty if the tag of an image is a version before kvd.previousRelease. */}}
{{- define "kvd.isOldImage" -}}
{{- with regexFind `:v?(0|[1-9]\d{0,3})\.(0|[1-9]\d{0,3})\.\d+[^:/]*$` . | regexFind `\d+\.\d+` -}}
{{- if semverCompare (print "<" (include "kvd.previousRelease" .) ".0") (print . ".0") }}true{{ end -}}
{{- end -}}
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
