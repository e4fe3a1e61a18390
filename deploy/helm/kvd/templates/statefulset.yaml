{{- $name := include "kvd.name" . -}}
{{- $ports := include "kvd.ports" . | fromJsonArray -}}
{{- $service := printf "%s.$(NAMESPACE).svc" $name -}}
{{- $users := include "kvd.users" . -}}
{{- $auth := eq $users "chart" -}}
{{- $issuer := .Values.tls.issuerRef -}}
{{- $hasHooks := include "kvd.hasHooks" . -}}
{{- $gracePeriod := (.Values.updates).gracePeriodSeconds | default 340 | int -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  {{- include "kvd.metadata" (dict "root" . "app" $name) | nindent 2 }}
spec:
  replicas: {{ .Values.replicas }}
  serviceName: {{ $name }}
  # Bootstrapping needs all pods running. Updates still roll one pod at a time, provided that all pods have been ready
  # for minReadySeconds.
  podManagementPolicy: Parallel
  minReadySeconds: 30
  # After a scale-down, a volume may hold the last replica of a shard.
  persistentVolumeClaimRetentionPolicy: {whenScaled: Retain, whenDeleted: Retain}
  selector: {matchLabels: {app: {{ $name }}}}
  template:
    metadata:
      {{- include "kvd.podMetadata" (dict "root" . "app" $name) | nindent 6 }}
    spec:
      # Covers the preStop hook (STOP_WAIT_SECONDS), and then 40 seconds to transfer leadership and write checkpoints.
      terminationGracePeriodSeconds: {{ $gracePeriod }}
      {{- include "kvd.podDefaults" . | nindent 6 }}
      {{- if eq .Values.zones.failureDomain "zone" }}
      # Nodes on the same host would fail together. If you have fewer hosts than pods, see docs/operations/kubernetes.md.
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
            {{- if $issuer }}
            - --tls-dir=/etc/kvd-tls
            {{- else if .Values.tls.enabled }}
            - --cluster-key-file=/etc/kvd/cluster.key # each pod derives its certificate from this key
            {{- with include "kvd.extraHosts" . }}
            - {{ printf "--certificate-hosts=%s" . | quote }}
            {{- end }}
            {{- end }}
            {{- if $auth }}
            - --initial-users=/etc/kvd/users.yaml
            {{- else if or (eq (toString (.Values.auth).enabled) "false") (not .Values.tls.enabled) }}
            - --insecure
            {{- end }}
            {{- if (.Values.restore).from }}
            - --await-restore
            {{- end }}
            {{- if not $hasHooks }}
            - --initial-cluster={{ include "kvd.initialCluster" . }}
            {{- end }}
            {{- if .Values.httpKeys }}
            - --http-keys
            {{- end }}
            {{- range .Values.extraArgs }}
            - {{ quote . }}
            {{- end }}
          {{- if $hasHooks }}
          envFrom: [{configMapRef: {name: {{ $name }}-peers}}]
          {{- end }}
          env:
            {{- if .Values.tls.enabled }}
            - {name: KVCTL_CA, value: {{ if $issuer }}/etc/kvd-tls/ca.crt{{ else }}/etc/kvd/cluster.crt{{ end }}}
            {{- end }}
            - {name: KVCTL_TOKEN_FILE, value: /etc/kvd/{{ if $auth }}operator.{{ end }}token} # for preStop and "kubectl exec"
            - name: POD
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            - {name: STOP_WAIT_SECONDS, value: {{ sub $gracePeriod 40 | quote }}}
            {{- if eq .Values.zones.failureDomain "zone" }}
            # Kubernetes 1.35 and later copy this label from the host to the pod. Otherwise the zone is empty.
            # If you have fewer hosts than pods, use {fieldPath: spec.nodeName}
            - name: KVD_ZONE
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
            {{- else }}
            - name: KVD_ZONE
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            {{- end }}
            {{- if $issuer }}
            - {name: KVCTL_ENDPOINTS, value: "$(POD).{{ $service }}:7400"}
            {{- end }}
            {{- range .Values.extraEnv }}
            - {{ toJson . }}
            {{- end }}
          ports:
            {{- range $ports }}
            - {name: {{ .name }}, containerPort: {{ .port }}}
            {{- end }}
          # Keeps the node running while a quorum depends on it.
          lifecycle: {preStop: {exec: {command: [kvctl, kubernetes, await-stop]}}}
          livenessProbe:
            httpGet: {path: /livez, port: http}
            timeoutSeconds: 5
            failureThreshold: 6
            terminationGracePeriodSeconds: 40
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 5
            timeoutSeconds: 5
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          # The memory budgets are set at startup.
          resizePolicy: [{resourceName: memory, restartPolicy: RestartContainer}]
          {{- include "kvd.securityContext" . | nindent 10 }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/kvd}
            - {name: key, mountPath: /etc/kvd, readOnly: true}
            {{- if $issuer }}
            - {name: certificates, mountPath: /etc/kvd-tls, readOnly: true}
            {{- end }}
            {{- range .Values.extraVolumeMounts }}
            - {{ toJson . }}
            {{- end }}
      volumes:
        - name: key
          projected:
            defaultMode: 0440
            sources:
              {{- if or $auth (and .Values.tls.enabled (not $issuer)) }}
              - secret: {name: {{ include "kvd.secret" . }}}
              {{- end }}
              {{- if $auth }}
              - configMap: {name: {{ $name }}-users}
              {{- else if eq $users "secret" }}
              - secret: {name: {{ include "kvd.secret" . }}, optional: true, items: [{key: operator.token, path: token}]}
              {{- end }}
              - secret: {name: {{ $name }}-operator, optional: true} # see docs/operations/kubernetes.md
        {{- if $issuer }}
        {{- $hosts := list }}
        {{- $host := $name }}
        {{- range list "" ".${POD_NAMESPACE}" ".svc" ".cluster.local" }}
          {{- $host = print $host . }}
          {{- $hosts = concat $hosts (list $host (print "${POD_NAME}." $host)) }}
        {{- end }}
        {{- $ips := list }}
        {{- range include "kvd.extraHosts" . | splitList "," | compact }}
          {{- if regexMatch "^[0-9.]+$|:" . }}{{ $ips = append $ips . }}{{ else }}{{ $hosts = append $hosts . }}{{ end }}
        {{- end }}
        - name: certificates
          csi:
            driver: csi.cert-manager.io
            readOnly: true
            volumeAttributes:
              {{- range $field, $value := $issuer }}
              csi.cert-manager.io/issuer-{{ $field }}: {{ quote $value }}
              {{- end }}
              csi.cert-manager.io/uri-sans: kvd:node/${POD_NAME}
              csi.cert-manager.io/dns-names: {{ join "," $hosts | quote }}
              {{- with $ips }}
              csi.cert-manager.io/ip-sans: {{ join "," . | quote }}
              {{- end }}
              csi.cert-manager.io/key-usages: digital signature,key encipherment,server auth,client auth
              {{- with (include "kvd.podSecurityContext" . | fromYaml).fsGroup }}
              csi.cert-manager.io/fs-group: {{ int . | quote }}
              {{- end }}
        {{- end }}
        {{- range .Values.extraVolumes }}
        - {{ toJson . }}
        {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: {{ .Values.storage.size }}}}
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
