{{- $name := include "kvd.name" . -}}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  {{- include "kvd.metadata" (dict "root" . "app" $name) | nindent 2 }}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app: {{ $name }}}}
