# prometheus --config.file=configs/monitoring/prometheus.yml
global: {scrape_interval: 15s, evaluation_interval: 15s}
rule_files: [dht.rules.yml]
scrape_configs:
  - job_name: dht  # The alert rules match this job name.
    static_configs:
      - targets: ["dht-1:7000", "dht-2:7000", "dht-3:7000"]
