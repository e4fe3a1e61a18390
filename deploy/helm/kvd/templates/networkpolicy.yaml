{{- if .Values.networkPolicy.enabled }}
{{- $name := include "kvd.name" . -}}
{{- $ports := include "kvd.ports" . | fromJsonArray -}}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}
  {{- include "kvd.metadata" (dict "root" . "app" $name) | nindent 2 }}
spec:
  podSelector: {matchLabels: {app: {{ $name }}}}
  policyTypes: [Ingress]
  ingress:
    - from: [{podSelector: {matchLabels: {app: {{ $name }}}}}]
      ports: [{port: peer}]
    - from:
        - podSelector: {}
        {{- range .Values.networkPolicy.allowedNamespaces }}
        - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: {{ quote . }}}}
        {{- end }}
        {{- range .Values.networkPolicy.allowedCIDRs }}
        - ipBlock: {cidr: {{ quote . }}}
        {{- end }}
      ports:
        {{- range $ports }}
        {{- if ne .name "peer" }}
        - port: {{ .name }}
        {{- end }}
        {{- end }}
{{- end }}
