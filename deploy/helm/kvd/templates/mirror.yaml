{{- if .Values.mirror.enabled }}
{{- $name := include "kvd.name" . -}}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}-mirror
  labels: {app: {{ $name }}-mirror}
spec:
  replicas: 2 # one active, one passive
  selector: {matchLabels: {app: {{ $name }}-mirror}}
  template:
    metadata:
      labels: {app: {{ $name }}-mirror}
    spec:
      {{- include "kvd.podDefaults" . | nindent 6 }}
      securityContext: {runAsNonRoot: true, runAsUser: 65532, runAsGroup: 65532, fsGroup: 65532, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: follow
          image: {{ include "kvd.image" . }}
          command: [kvctl]
          args: [{{ printf "--context=%s" .Values.mirror.standbyContext | quote }}, mirror, follow, {{ quote .Values.mirror.primaryContext }}]
          env:
            - {name: KVCTL_CONFIG, value: /etc/kvd/contexts.yaml}
          resources:
            {{- toYaml .Values.mirror.resources | nindent 12 }}
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: contexts, mountPath: /etc/kvd, readOnly: true}
      volumes:
        - {name: contexts, secret: {secretName: {{ .Values.mirror.secretName | default (printf "%s-mirror" $name) | quote }}, defaultMode: 0440}}
{{- end }}
