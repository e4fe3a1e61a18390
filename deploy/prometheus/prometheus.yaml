# Example Prometheus configuration for a three-node cluster. The targets are the HTTP ports (--listen-http).
# ca_file is the cluster's CA certificate: ca.crt, or cluster.crt if you use a cluster key. credentials_file holds the token
# of a user with the view role (see docs/operations/security.md). It can be empty if authentication is disabled.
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
