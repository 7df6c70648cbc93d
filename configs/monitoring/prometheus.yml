# Next to this file, store the CA's certificate as ca.crt, and a reader's identity:
#   (umask 077; agi-dht certs user prometheus --role reader --print >prometheus.pem)
# Then: prometheus --config.file=configs/monitoring/prometheus.yml
global: {scrape_interval: 15s, evaluation_interval: 15s}
rule_files: [dht.rules.yml]
scrape_configs:
  - job_name: dht  # The alert rules match this job name.
    scheme: https
    # Every node's certificate has this name, so a target may be any alias or address.
    tls_config: {server_name: node.agi-dht, ca_file: ca.crt, cert_file: prometheus.pem, key_file: prometheus.pem}
    static_configs:
      - targets: ["dht-1:7000", "dht-2:7000", "dht-3:7000"]
