# An example: what Prometheus needs to watch a cluster of three nodes. The targets are the nodes'
# HTTP ports (--listen-http). ca_file is the cluster's CA: ca.crt, or cluster.crt beside its key.
# credentials_file has the token of a user with the role view (docs/operations/security.md). Without rights an empty file will do.
global:
  scrape_interval: 15s

rule_files:
  - kvd.rules.yaml

scrape_configs:
  - job_name: kvd
    scheme: https
    tls_config: {ca_file: /etc/kvd/cluster.crt}
    authorization: {credentials_file: /etc/kvd/prometheus.token}
    static_configs:
      - targets: [kvd-1:7402, kvd-2:7402, kvd-3:7402]
        labels: {cluster: main}
