# Prometheus for a cluster with tokens and HTTPS. Copy the jobs into your own file, or start with this one.
#
# Create a read-only token:
#   (umask 077; raftq tokens create prometheus --grant 'read:*' > raftq.token)
# Put raftq.token and the authority of the API's certificates, raftq-ca.crt, next to this file. Give the token to the user of
# Prometheus (chown): other users must not read it.
# Without HTTPS delete `scheme` and `tls_config`; without tokens delete `authorization`.
# For several clusters, add an entry with `targets` and `labels: {cluster: its-name}` for each one to both jobs.
rule_files: [alerts.yml]

scrape_configs:
  - job_name: raftq
    scheme: https
    authorization: {credentials_file: raftq.token}
    tls_config: {ca_file: raftq-ca.crt}
    static_configs:
      - targets: ["10.0.0.1:7701", "10.0.0.2:7701", "10.0.0.3:7701"]

  # The queues of one namespace: that of the token.
  - job_name: raftq-queues
    metrics_path: /metrics/detailed
    scheme: https
    authorization: {credentials_file: raftq.token}
    tls_config: {ca_file: raftq-ca.crt}
    static_configs:
      - targets: ["10.0.0.1:7701", "10.0.0.2:7701", "10.0.0.3:7701"]
