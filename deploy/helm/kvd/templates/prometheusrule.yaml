{{- if (.Values.prometheusRule).enabled }}
{{- $name := include "kvd.name" . -}}
{{- $labels := .Values.prometheusRule.labels | default dict -}}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}
  {{- include "kvd.metadata" (dict "root" . "app" ($labels.app | default $name) "labels" $labels) | nindent 2 }}
spec:
  {{- .Files.Get "kvd.rules.yaml" | nindent 2 }}
{{- end }}
