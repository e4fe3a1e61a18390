{{- /* Rejects combinations of values that the schema cannot express. Renders nothing. */ -}}
{{- $auth := (.Values.auth).enabled -}}
{{- $hasHooks := include "kvd.hasHooks" . -}}

{{- if and (or $auth .Values.tls.issuerRef) (not .Values.tls.enabled) -}}
{{- fail "auth.enabled and tls.issuerRef require tls.enabled" -}}
{{- end -}}
{{- if and .Values.tls.issuerRef (not (.Values.tls.issuerRef).name) -}}
{{- fail "set tls.issuerRef.name" -}}
{{- end -}}
{{- if and (or (.Values.restore).from (.Values.auth).users (.Values.auth).roles) (not $auth) -}}
{{- fail "restore.from, auth.users and auth.roles require auth.enabled" -}}
{{- end -}}
{{- if and (.Values.updates).finalize (not $hasHooks) -}}
{{- fail "updates.finalize requires hooks.enabled and an image of 1.1.0 or later" -}}
{{- end -}}
{{- if or (.Values.podLabels).app (.Values.commonLabels).app -}}
{{- fail "podLabels and commonLabels cannot set app, which the selectors use" -}}
{{- end -}}

{{- with (include "kvd.runningContainer" . | fromJson).args -}}
{{- if and $auth (not (has "--initial-users=/etc/kvd/users.yaml" .)) -}}
{{- fail "auth.enabled applies only to a new cluster: for this one, see 'kvctl auth enable'" -}}
{{- end -}}
{{- end -}}

{{- /* Stopping pods that still hold replicas can lose quorum. The hook prevents that, but does nothing if no pod runs. */ -}}
{{- $running := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "kvd.name" .) -}}
{{- $replicas := dig "spec" "replicas" 0 $running | int -}}
{{- if and (gt $replicas (int .Values.replicas)) (not (and $hasHooks (dig "status" "readyReplicas" 0 $running))) -}}
{{- $why := ternary "hooks are disabled" "no pod is ready" (empty $hasHooks) -}}
{{- $advice := printf "set replicas=%d, or decommission nodes and run kubectl scale first" $replicas -}}
{{- fail (printf "replicas is %v, but the StatefulSet has %d and %s: %s" .Values.replicas $replicas $why $advice) -}}
{{- end -}}
