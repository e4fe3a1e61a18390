{{- $name := include "kvd.name" . -}}
{{- $ports := include "kvd.ports" . | fromJsonArray -}}
{{- $service := printf "%s.$(NAMESPACE).svc" $name -}}
{{- /* Stopping pods that still hold replicas can lose quorum, and "helm upgrade --set" silently resets the other values. */ -}}
{{- $running := lookup "apps/v1" "StatefulSet" .Release.Namespace $name | dig "spec" "replicas" 0 | int -}}
{{- if gt $running (int .Values.replicas) -}}
{{- fail (printf "replicas is %v, but the StatefulSet has %d: set replicas=%d, or decommission nodes and run kubectl scale first" .Values.replicas $running $running) -}}
{{- end -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {app: {{ $name }}}
spec:
  replicas: {{ .Values.replicas }}
  serviceName: {{ $name }}
  # Bootstrapping needs all pods running. Updates still roll one pod at a time, provided that all pods are ready.
  podManagementPolicy: Parallel
  minReadySeconds: 30
  # After a scale-down, a volume may hold the last replica of a shard.
  persistentVolumeClaimRetentionPolicy: {whenScaled: Retain, whenDeleted: Retain}
  selector: {matchLabels: {app: {{ $name }}}}
  template:
    metadata:
      labels: {app: {{ $name }}}
    spec:
      # Leaves time to transfer leadership and write checkpoints.
      terminationGracePeriodSeconds: 40
      {{- include "kvd.podDefaults" . | nindent 6 }}
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      {{- if eq .Values.zones.failureDomain "zone" }}
      # Nodes on the same host would fail together. If you have fewer hosts than pods, see docs/operations/deployment.md.
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app: {{ $name }}}}}
      {{- end }}
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          nodeTaintsPolicy: Honor
          labelSelector: {matchLabels: {app: {{ $name }}}}
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: {{ ternary "DoNotSchedule" "ScheduleAnyway" .Values.zones.requireEvenSpread }}
          labelSelector: {matchLabels: {app: {{ $name }}}}
      containers:
        - name: kvd
          image: {{ include "kvd.image" . }}
          args:
            - start
            - --name=$(POD)
            {{- range $ports }}
            - --listen-{{ .name }}=:{{ .port }}
            {{- if has .name (list "client" "peer" "http" "etcd") }}
            - --advertise-{{ .name }}=$(POD).{{ $service }}:{{ .port }}
            {{- end }}
            {{- end }}
            {{- if .Values.tls.enabled }}
            - --cluster-key-file=/etc/kvd/cluster.key # each pod derives its certificate from this key
            {{- with .Values.tls.extraHosts }}
            - {{ join "," . | printf "--certificate-hosts=%s" | quote }}
            {{- end }}
            {{- end }}
            - --initial-cluster={{ include "kvd.initialCluster" . }}
            {{- if .Values.httpKeys }}
            - --http-keys
            {{- end }}
            {{- range .Values.extraArgs }}
            - {{ quote . }}
            {{- end }}
          env:
            {{- if .Values.tls.enabled }}
            - {name: KVCTL_CA, value: /etc/kvd/cluster.crt}
            {{- end }}
            - {name: KVCTL_TOKEN_FILE, value: /etc/kvd/token} # for "kubectl exec" when authentication is enabled
            - name: POD
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            {{- if eq .Values.zones.failureDomain "zone" }}
            # Kubernetes 1.35 and later copy this label from the host to the pod. Otherwise the zone is empty.
            # If you have fewer hosts than pods, use {fieldPath: spec.nodeName}
            - name: KVD_ZONE
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
            {{- else }}
            - name: KVD_ZONE
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            {{- end }}
          ports:
            {{- range $ports }}
            - {name: {{ .name }}, containerPort: {{ .port }}}
            {{- end }}
          livenessProbe:
            httpGet: {path: /livez, port: http}
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 5
            timeoutSeconds: 5
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/kvd}
            - {name: key, mountPath: /etc/kvd, readOnly: true}
      volumes:
        - name: key
          projected:
            defaultMode: 0440
            sources:
              {{- if .Values.tls.enabled }}
              - secret: {name: {{ .Values.tls.secretName | default $name | quote }}}
              {{- end }}
              - secret: {name: {{ $name }}-operator, optional: true} # see docs/operations/deployment.md
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: {{ .Values.storage.size }}}}
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
