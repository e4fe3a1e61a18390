{{- /* Rejects combinations of values that the schema cannot express. Renders nothing. */ -}}
{{- $auth := eq (toString (.Values.auth).enabled) "true" -}}
{{- $hasHooks := include "kvd.hasHooks" . -}}

{{- if and (or $auth .Values.tls.issuerRef) (not .Values.tls.enabled) -}}
{{- fail "auth.enabled and tls.issuerRef require tls.enabled" -}}
{{- end -}}
{{- if and .Values.tls.issuerRef (not (.Values.tls.issuerRef).name) -}}
{{- fail "set tls.issuerRef.name" -}}
{{- end -}}
{{- if and (or (.Values.restore).from (.Values.auth).users (.Values.auth).roles) (not $auth) -}}
{{- fail "restore.from, auth.users and auth.roles require auth.enabled=true" -}}
{{- end -}}
{{- if and (.Values.updates).finalize (not $hasHooks) -}}
{{- fail "updates.finalize requires hooks.enabled" -}}
{{- end -}}
{{- if or (.Values.podLabels).app (.Values.commonLabels).app -}}
{{- fail "podLabels and commonLabels cannot set app, which the selectors use" -}}
{{- end -}}

{{- /* A pod of this release does not become ready next to pods from before the previous one, so a rolling update would stall. */ -}}
{{- $previous := include "kvd.previousRelease" . -}}
{{- $container := include "kvd.runningContainer" . | fromJson -}}
{{- if include "kvd.isOldImage" (print ":" .Values.image.tag) -}}
{{- fail (printf "image.tag is %s, but this chart needs %s or later" .Values.image.tag $previous) -}}
{{- end -}}
{{- if include "kvd.isOldImage" ($container.image | default "") -}}
{{- $advice := printf "stop all pods with '%s', which keeps their volumes, and run Helm again" (include "kvd.stopCommand" .) -}}
{{- fail (printf "%s predates %s and cannot be upgraded one pod at a time: %s" $container.image $previous $advice) -}}
{{- end -}}

{{- with $container.args -}}
{{- $hasUsers := or (has "--initial-users=/etc/kvd/users.yaml" .) (and (not (has "--insecure" .)) (has "cluster.users.yaml" (include "kvd.secretKeys" $ | fromJsonArray))) -}}
{{- if and $auth (not $hasUsers) -}}
{{- fail "auth.enabled applies only to a new cluster: for this one, see 'kvctl auth enable'" -}}
{{- end -}}
{{- end -}}

{{- /* No Job completes a Secret that exists, so the pods would never start. Tokens are needed only for the bootstrap. */ -}}
{{- $keys := include "kvd.secretKeys" . | fromJsonArray -}}
{{- $needed := list -}}
{{- if and .Values.tls.enabled (not .Values.tls.issuerRef) -}}
{{- $needed = append $needed "cluster.key" -}}
{{- end -}}
{{- if and (eq (include "kvd.users" .) "chart") (not $container) .Release.IsInstall -}}
{{- $needed = concat $needed (list "admin.token" "operator.token" "backup.token" "metrics.token") -}}
{{- range .Values.auth.users -}}
{{- $needed = append $needed (get (. | default dict) "token-file") -}}
{{- end -}}
{{- end -}}
{{- $missing := list -}}
{{- range $needed | compact | uniq -}}
{{- if not (or (has . $keys) (hasPrefix "/" .)) }}{{ $missing = append $missing . }}{{ end -}}
{{- end -}}
{{- if and $keys $missing -}}
{{- $advice := "add them, for a new cluster from 'kvctl cert create-key --users cluster.key' and 'kvctl token generate'" -}}
{{- fail (printf "the Secret %s lacks the keys %s: %s" (include "kvd.secret" .) (join ", " $missing) $advice) -}}
{{- end -}}

{{- /* Stopping pods that still hold replicas can lose quorum. The hook prevents that, but does nothing if no pod runs. */ -}}
{{- $running := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "kvd.name" .) -}}
{{- $replicas := dig "spec" "replicas" 0 $running | int -}}
{{- if and (gt $replicas (int .Values.replicas)) (not (and $hasHooks (dig "status" "readyReplicas" 0 $running))) -}}
{{- $why := ternary "hooks are disabled" "no pod is ready" (empty $hasHooks) -}}
{{- $advice := printf "set replicas=%d, or decommission nodes and run kubectl scale first" $replicas -}}
{{- fail (printf "replicas is %v, but the StatefulSet has %d and %s: %s" .Values.replicas $replicas $why $advice) -}}
{{- end -}}
