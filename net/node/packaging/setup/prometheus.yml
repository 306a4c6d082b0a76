# Add this to the configuration of Prometheus. Copy rules.yml, nodes-ca.pem and dashboard-password into its directory.
rule_files: [rules.yml]
scrape_configs:
  - job_name: cache
    scrape_interval: 15s
    scheme: https
    tls_config: { ca_file: nodes-ca.pem }
    basic_auth: { username: prometheus, password_file: dashboard-password }
    static_configs:
      - targets: [{targets}]
