{{- if .Values.serviceMonitor.enabled }}
{{- $name := include "kvd.name" . -}}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $name }}
  labels: {{ merge (dict) .Values.serviceMonitor.labels (dict "app" $name) | toJson }}
spec:
  selector: {matchLabels: {app: {{ $name }}}}
  endpoints:
    - port: http
      interval: {{ .Values.serviceMonitor.interval }}
      {{- if .Values.tls.enabled }}
      scheme: https
      tlsConfig:
        # Prometheus connects by pod IP, so it needs a name that every node's certificate has.
        serverName: {{ $name }}.{{ .Release.Namespace }}.svc
        ca: {configMap: {name: {{ include "kvd.caConfigMap" . }}, key: ca.crt}}
      {{- end }}
      {{- with .Values.serviceMonitor.tokenSecretName }}
      {{- if not $.Values.tls.enabled }}{{ fail "serviceMonitor.tokenSecretName requires tls.enabled" }}{{ end }}
      authorization: {credentials: {name: {{ quote . }}, key: token}}
      {{- end }}
      # The alerting rules expect these labels.
      relabelings:
        - {targetLabel: job, replacement: kvd}
        - {targetLabel: cluster, replacement: {{ .Release.Namespace }}/{{ $name }}}
        - {targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
{{- end }}
