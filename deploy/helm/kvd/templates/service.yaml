{{- $name := include "kvd.name" . -}}
{{- $ports := include "kvd.ports" . | fromJsonArray -}}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  {{- include "kvd.metadata" (dict "root" . "app" $name) | nindent 2 }}
spec:
  # Publish DNS records before the pods are ready, because nodes must reach each other to become ready.
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: {{ $name }}}
  ports:
    {{- range $ports }}
    - {name: {{ .name }}, port: {{ .port }}}
    {{- end }}
