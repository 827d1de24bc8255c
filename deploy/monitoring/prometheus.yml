# An example Prometheus configuration for a cluster with TLS. Paths are relative to this file.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  # For a second cluster, copy this entry and change job_name, the files, the targets and the cluster label.
  - job_name: evershard-production
    scheme: https
    tls_config:
      ca_file: ca.crt
    authorization:
      credentials_file: read.token
    static_configs:
      # The HTTP port of every node, under a name that is in its certificate.
      - targets: [node1.example.com:7401, node2.example.com:7401, node3.example.com:7401]
        # The rules and the Grafana dashboard need both labels.
        labels:
          job: evershard
          cluster: production
