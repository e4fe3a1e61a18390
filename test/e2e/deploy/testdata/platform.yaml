# Chart values for platform integration.
enabled: true
fullnameOverride: store
commonLabels: {team: data}
commonAnnotations: {owner: data}
podLabels: {tier: storage}
podAnnotations: {mesh: "off"}
priorityClassName: high
podSecurityContext: {runAsNonRoot: true}
securityContext: {readOnlyRootFilesystem: false}
serviceAccount: {create: true, annotations: {role: backups}}
tls: {issuerRef: {name: my-ca, kind: ClusterIssuer}, extraHosts: [kvd.example.com, 192.0.2.1]}
auth: {enabled: true, users: {cart: {roles: [shop], token-file: cart.token}}, roles: {shop: {read: [shop/]}}}
extraEnv: [{name: KVD_AUDIT_LOG, value: /audit/log}]
extraVolumes: [{name: audit, emptyDir: {}}]
extraVolumeMounts: [{name: audit, mountPath: /audit}]
service: {enabled: true, type: LoadBalancer, annotations: {scheme: internal}}
networkPolicy: {allowedCIDRs: [192.0.2.0/24]}
updates: {finalize: true, gracePeriodSeconds: 2592000}
backup:
  enabled: true
  url: s3://bucket/new
  extraVolumes: [{name: bundle, configMap: {name: s3-ca}}]
  extraVolumeMounts: [{name: bundle, mountPath: /bundle}]
restore: {from: s3://bucket/old, cluster: ab12, asOf: "2026-01-02T03:04:05Z"}
mirror: {enabled: true}
serviceMonitor: {enabled: true}
prometheusRule: {enabled: true, labels: {release: prometheus}}
