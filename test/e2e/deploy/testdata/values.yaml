# Chart values that enable optional features. Those of chart 1.0.0 must keep working unchanged.
image: {tag: custom, pullSecrets: [registry]}
replicas: 5
storage: {size: 100Gi, className: fast}
resources: {limits: {memory: 8Gi}}
zones: {failureDomain: host, requireEvenSpread: true}
nodeSelector: {disk: ssd}
tolerations: [{key: dedicated, operator: Exists}]
tls: {secretName: my-key, caConfigMap: my-ca, extraHosts: [kvd.example.com]}
gateways:
  etcd: {port: 12379}
  consul: {enabled: true, port: 18500}
  zookeeper: {enabled: true, port: 12181}
httpKeys: true
extraArgs: [--log-format=json]
networkPolicy: {allowedNamespaces: [monitoring]}
backup: {enabled: true, secretName: my-bucket, check: {schedule: "@daily"}}
mirror: {enabled: true, primaryContext: north}
serviceMonitor: {enabled: true, labels: {release: prometheus}, tokenSecretName: my-token}
