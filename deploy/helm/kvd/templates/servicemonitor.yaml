{{- if .Values.serviceMonitor.enabled }}
{{- $name := include "kvd.name" . -}}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $name }}
  {{- include "kvd.metadata" (dict "root" . "app" (.Values.serviceMonitor.labels.app | default $name) "labels" .Values.serviceMonitor.labels) | nindent 2 }}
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
        {{- if and (include "kvd.hasTokens" .) (not .Values.tls.caConfigMap) (not .Values.tls.issuerRef) }}
        ca: {secret: {name: {{ include "kvd.secret" . }}, key: cluster.crt}}
        {{- else }}
        ca: {configMap: {name: {{ include "kvd.caConfigMap" . }}, key: ca.crt}}
        {{- end }}
      {{- end }}
      {{- with .Values.serviceMonitor.tokenSecretName }}
      {{- if not $.Values.tls.enabled }}{{ fail "serviceMonitor.tokenSecretName requires tls.enabled" }}{{ end }}
      authorization: {credentials: {name: {{ quote . }}, key: token}}
      {{- else }}
      {{- if include "kvd.hasTokens" . }}
      authorization: {credentials: {name: {{ include "kvd.secret" . }}, key: metrics.token}}
      {{- end }}
      {{- end }}
      # The alerting rules expect these labels.
      relabelings:
        - {targetLabel: job, replacement: kvd}
        - {targetLabel: cluster, replacement: {{ .Release.Namespace }}/{{ $name }}}
        - {targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
{{- end }}
