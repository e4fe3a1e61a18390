{{- if (.Values.serviceAccount).create }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "kvd.serviceAccount" . | quote }}
  {{- include "kvd.metadata" (dict "root" . "app" (include "kvd.name" .) "annotations" .Values.serviceAccount.annotations) | nindent 2 }}
{{- end }}
