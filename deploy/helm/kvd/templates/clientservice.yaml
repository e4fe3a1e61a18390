{{- if (.Values.service).enabled }}
{{- $name := include "kvd.name" . -}}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-client
  {{- include "kvd.metadata" (dict "root" . "app" (print $name "-client") "annotations" .Values.service.annotations) | nindent 2 }}
spec:
  type: {{ .Values.service.type | default "ClusterIP" }}
  selector: {app: {{ $name }}}
  ports:
    {{- range include "kvd.ports" . | fromJsonArray }}
    {{- if ne .name "peer" }}
    - {name: {{ .name }}, port: {{ .port }}}
    {{- end }}
    {{- end }}
{{- end }}
