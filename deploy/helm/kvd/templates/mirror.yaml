{{- if .Values.mirror.enabled }}
{{- $name := include "kvd.name" . -}}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}-mirror
  {{- include "kvd.metadata" (dict "root" . "app" (print $name "-mirror")) | nindent 2 }}
spec:
  replicas: 2 # one active, one passive
  selector: {matchLabels: {app: {{ $name }}-mirror}}
  template:
    metadata:
      {{- include "kvd.podMetadata" (dict "root" . "app" (print $name "-mirror")) | nindent 6 }}
    spec:
      {{- include "kvd.podDefaults" . | nindent 6 }}
      containers:
        - name: follow
          image: {{ include "kvd.image" . }}
          command: [kvctl]
          args: [{{ printf "--context=%s" .Values.mirror.standbyContext | quote }}, mirror, follow, {{ quote .Values.mirror.primaryContext }}]
          env:
            - {name: KVCTL_CONFIG, value: /etc/kvd/contexts.yaml}
          resources:
            {{- toYaml .Values.mirror.resources | nindent 12 }}
          {{- include "kvd.securityContext" . | nindent 10 }}
          volumeMounts:
            - {name: contexts, mountPath: /etc/kvd, readOnly: true}
      volumes:
        - {name: contexts, secret: {secretName: {{ .Values.mirror.secretName | default (printf "%s-mirror" $name) | quote }}, defaultMode: 0440}}
{{- end }}
