# promtool tests of the alerts on nodes and clusters. Samples are a minute apart. Cluster a has the fault, and
# cluster b comes close to it. A case without exp_alerts expects silence.
rule_files: [../alerts.yml]

tests:
  - name: one node goes down, then all
    interval: 1m
    input_series:
      - {series: 'up{job="evershard", cluster="a", instance="a1"}', values: 1 0x9}
      - {series: 'up{job="evershard", cluster="a", instance="a2"}', values: 1x4 0x5}
      - {series: 'up{job="evershard", cluster="b", instance="b1"}', values: 1 1 0 1x7}
      - {series: 'up{job="other", cluster="a", instance="x"}', values: 0x4 1x5}
    alert_rule_test:
      - {eval_time: 1m, alertname: EvershardNodeDown}
      - eval_time: 2m
        alertname: EvershardNodeDown
        exp_alerts:
          - exp_labels: {severity: warning, job: evershard, cluster: a, instance: a1}
            exp_annotations: {summary: Prometheus cannot scrape a1.}
      - {eval_time: 2m, alertname: EvershardClusterDown}
      - eval_time: 6m
        alertname: EvershardClusterDown
        exp_alerts:
          - exp_labels: {severity: critical, cluster: a}
            exp_annotations: {summary: Prometheus cannot scrape any node of a.}
      - {eval_time: 6m, alertname: EvershardNodeDown}

  - name: service discovery drops every target, against a brief gap
    interval: 1m
    input_series:
      - {series: 'up{job="evershard", cluster="a", instance="a1"}', values: 1x4 stale}
      - {series: 'up{job="evershard", cluster="a", instance="a2"}', values: 1x3 0 stale}
      - {series: 'up{job="evershard", cluster="b", instance="b1"}', values: 1x4 stale 1x130}
      - {series: 'up{job="other", cluster="c", instance="x"}', values: 1x4 stale}
    alert_rule_test:
      - {eval_time: 5m, alertname: EvershardClusterDown}
      - eval_time: 6m
        alertname: EvershardClusterDown
        exp_alerts: &cluster_a_down
          - exp_labels: {severity: critical, cluster: a}
            exp_annotations: {summary: Prometheus cannot scrape any node of a.}
      - {eval_time: 2h, alertname: EvershardClusterDown, exp_alerts: *cluster_a_down}
      - {eval_time: 15m, alertname: EvershardNodeMissing}

  - name: service discovery drops one target, against pods that return under new addresses
    interval: 1m
    input_series:
      - {series: 'up{job="evershard", cluster="a", instance="a1"}', values: 1x90}
      - {series: 'up{job="evershard", cluster="a", instance="a2"}', values: 1x19 stale}
      - {series: 'up{job="evershard", cluster="b", instance="b1"}', values: 1x19 stale}
      - {series: 'up{job="evershard", cluster="b", instance="b1-after-a-gap"}', values: _x23 1x67}
      - {series: 'up{job="evershard", cluster="b", instance="b2"}', values: 1x29 stale}
      - {series: 'up{job="evershard", cluster="b", instance="b2-overlapping"}', values: _x27 1x63}
    alert_rule_test:
      - {eval_time: 24m, alertname: EvershardNodeMissing}
      - eval_time: 25m
        alertname: EvershardNodeMissing
        exp_alerts:
          - exp_labels: {severity: warning, cluster: a}
            exp_annotations: {summary: Prometheus has lost 1 of the targets of a.}
      - eval_time: 70m
        alertname: EvershardNodeMissing
        exp_alerts:
          - exp_labels: {severity: warning, cluster: a}
            exp_annotations: {summary: Prometheus has lost 1 of the targets of a.}
      - {eval_time: 85m, alertname: EvershardNodeMissing}

  - name: a lost quorum, and a restart
    interval: 1m
    input_series:
      - {series: 'evershard_node_ready{cluster="a", instance="a1"}', values: 1 0x11}
      - {series: 'evershard_node_ready{cluster="b", instance="b1"}', values: 1 0 0 1x9}
      - {series: 'evershard_leaderless_shards{cluster="a", instance="a1"}', values: 0 3x11}
      - {series: 'evershard_leaderless_shards{cluster="a", instance="a2"}', values: 0 2x11}
      - {series: 'evershard_leaderless_shards{cluster="b", instance="b1"}', values: 0 4 0x10}
      - {series: 'evershard_under_replicated_shards{cluster="a", instance="a1"}', values: 0 8x11}
      - {series: 'evershard_under_replicated_shards{cluster="a", instance="a2"}', values: 0 8x11}
      - {series: 'evershard_under_replicated_shards{cluster="b", instance="b1"}', values: 0 9x7 0x3}
    alert_rule_test:
      - {eval_time: 2m, alertname: EvershardNodeNotReady}
      - eval_time: 6m
        alertname: EvershardNodeNotReady
        exp_alerts:
          - exp_labels: {severity: warning, cluster: a, instance: a1}
            exp_annotations: {summary: a1 is not ready.}
      - {eval_time: 1m, alertname: EvershardShardsLeaderless}
      - eval_time: 2m
        alertname: EvershardShardsLeaderless
        exp_alerts:
          - exp_labels: {severity: critical, cluster: a}
            exp_annotations: {summary: 3 shards of a have no leader.}
      - {eval_time: 8m, alertname: EvershardShardsUnderReplicated}
      - eval_time: 11m
        alertname: EvershardShardsUnderReplicated
        exp_alerts:
          - exp_labels: {severity: warning, cluster: a}
            exp_annotations: {summary: 8 shards of a have too few live replicas.}

  - name: repeated failovers, against one large failover and planned transfers
    interval: 1m
    input_series:
      - {series: 'evershard_elections_total{cluster="a", instance="a1", cause="failover"}', values: 0+1x5 5x40}
      - {series: 'evershard_elections_total{cluster="b", instance="b1", cause="failover"}', values: 0 60 80x44}
      - {series: 'evershard_elections_total{cluster="b", instance="b2", cause="failover"}', values: 0 60 80x44}
      - {series: 'evershard_elections_total{cluster="b", instance="b3", cause="failover"}', values: 0 60 80x44}
      - {series: 'evershard_elections_total{cluster="b", instance="b1", cause="other"}', values: 0+1x46}
    alert_rule_test:
      - eval_time: 5m
        alertname: EvershardFrequentFailovers
        exp_alerts:
          - exp_labels: {severity: warning, cluster: a}
            exp_annotations: {summary: Leaders of a fail over repeatedly.}
      - {eval_time: 40m, alertname: EvershardFrequentFailovers}

  - name: full, filling and stalled disks
    interval: 1m
    input_series:
      - {series: 'evershard_disk_low{cluster="a", instance="a1"}', values: 0 1 1}
      - {series: 'evershard_disk_low{cluster="b", instance="b1"}', values: 0 1 0}
      - {series: 'evershard_disk_stalled{cluster="a", instance="a1"}', values: 0 1 1}
      - {series: 'evershard_disk_stalled{cluster="b", instance="b1"}', values: 0 1 0}
      - {series: 'evershard_disk_free_bytes{cluster="a", instance="a1"}', values: 3000-10x40}
      - {series: 'evershard_disk_free_bytes{cluster="b", instance="b1"}', values: 3000-5x40}
      - {series: 'evershard_disk_low_water_bytes{cluster="a", instance="a1"}', values: 1000x40}
      - {series: 'evershard_disk_low_water_bytes{cluster="b", instance="b1"}', values: 1000x40}
    alert_rule_test:
      - {eval_time: 1m, alertname: EvershardDiskLow}
      - eval_time: 2m
        alertname: EvershardDiskLow
        exp_alerts:
          - exp_labels: {severity: critical, cluster: a, instance: a1}
            exp_annotations: {summary: a1 is out of disk space and rejects pushes.}
      - {eval_time: 1m, alertname: EvershardDiskStalled}
      - eval_time: 2m
        alertname: EvershardDiskStalled
        exp_alerts:
          - exp_labels: {severity: warning, cluster: a, instance: a1}
            exp_annotations: {summary: The disk of a1 does not respond.}
      - {eval_time: 20m, alertname: EvershardDiskFilling}
      - eval_time: 35m
        alertname: EvershardDiskFilling
        exp_alerts:
          - exp_labels: {severity: warning, cluster: a, instance: a1}
            exp_annotations: {summary: a1 will be out of disk space within four hours.}

  - name: 5% of fsyncs are slow, against 0.5% and an idle node
    interval: 1m
    input_series:
      - {series: 'evershard_log_fsync_seconds_bucket{cluster="a", instance="a1", le="0.128"}', values: 0+950x15}
      - {series: 'evershard_log_fsync_seconds_bucket{cluster="a", instance="a1", le="0.512"}', values: 0+1000x15}
      - {series: 'evershard_log_fsync_seconds_bucket{cluster="a", instance="a1", le="+Inf"}', values: 0+1000x15}
      - {series: 'evershard_log_fsync_seconds_bucket{cluster="b", instance="b1", le="0.128"}', values: 0+995x15}
      - {series: 'evershard_log_fsync_seconds_bucket{cluster="b", instance="b1", le="0.512"}', values: 0+1000x15}
      - {series: 'evershard_log_fsync_seconds_bucket{cluster="b", instance="b1", le="+Inf"}', values: 0+1000x15}
      - {series: 'evershard_log_fsync_seconds_bucket{cluster="b", instance="b2", le="0.512"}', values: 0x15}
      - {series: 'evershard_log_fsync_seconds_bucket{cluster="b", instance="b2", le="+Inf"}', values: 9x15}
    alert_rule_test:
      - {eval_time: 9m, alertname: EvershardSlowFsync}
      - eval_time: 12m
        alertname: EvershardSlowFsync
        exp_alerts:
          - exp_labels: {severity: warning, cluster: a, instance: a1}
            exp_annotations: {summary: The p99 fsync latency of a1 is above 250 ms.}

  - name: single events fire and expire, and a counter reset is no event
    interval: 1m
    input_series:
      - {series: 'evershard_replica_forgotten_total{cluster="a", instance="a1", shard="3"}', values: 0 1x70}
      - {series: 'evershard_replica_forgotten_total{cluster="b", instance="b1", shard="3"}', values: 2 0x70}
      - {series: 'evershard_log_entries_damaged_total{cluster="a", instance="a1"}', values: 0 1x70}
      - {series: 'evershard_log_entries_damaged_total{cluster="b", instance="b1"}', values: 2 0x70}
      - {series: 'evershard_scrubs_total{cluster="a", instance="a1", result="different"}', values: 0 1x70}
      - {series: 'evershard_scrubs_total{cluster="c", instance="c1", result="quarantined"}', values: 0 1x70}
      - {series: 'evershard_scrubs_total{cluster="b", instance="b1", result="equal"}', values: 0+1x70}
      - {series: 'evershard_scheduled_checkpoints_total{cluster="a", instance="a1", result="failed"}', values: 0 1x70}
      - {series: 'evershard_scheduled_checkpoints_total{cluster="b", instance="b1", result="created"}', values: 0+1x70}
      - {series: 'evershard_archive_gaps_total{cluster="a", instance="a1"}', values: 0 1x70}
      - {series: 'evershard_archive_gaps_total{cluster="b", instance="b1"}', values: 2 0x70}
    alert_rule_test:
      - eval_time: 2m
        alertname: EvershardAcknowledgedWritesLost
        exp_alerts:
          - exp_labels: {severity: critical, cluster: a, shard: "3"}
            exp_annotations: {summary: A follower of shard 3 lost log entries that it had acknowledged.}
      - {eval_time: 65m, alertname: EvershardAcknowledgedWritesLost}
      - eval_time: 2m
        alertname: EvershardMemoryCorruption
        exp_alerts:
          - exp_labels: {severity: critical, cluster: a, instance: a1}
            exp_annotations: {summary: Log entries were corrupted in the memory of a1.}
      - {eval_time: 65m, alertname: EvershardMemoryCorruption}
      - eval_time: 2m
        alertname: EvershardReplicasDiverged
        exp_alerts:
          - exp_labels: {severity: critical, cluster: a}
            exp_annotations: {summary: A scrub of a found replicas that differ.}
          - exp_labels: {severity: critical, cluster: c}
            exp_annotations: {summary: A scrub of c found replicas that differ.}
      - {eval_time: 65m, alertname: EvershardReplicasDiverged}
      - eval_time: 2m
        alertname: EvershardCheckpointFailed
        exp_alerts:
          - exp_labels: {severity: warning, cluster: a}
            exp_annotations: {summary: A scheduled checkpoint of a failed.}
      - {eval_time: 20m, alertname: EvershardCheckpointFailed}
      - eval_time: 2m
        alertname: EvershardArchiveGap
        exp_alerts:
          - exp_labels: {severity: warning, cluster: a}
            exp_annotations: {summary: The log archive of a has a gap.}
      - {eval_time: 65m, alertname: EvershardArchiveGap}

  - name: a scrubbed long ago and c never; in b a new meta leader scrubbed after 30 hours, then restarted
    interval: 5m
    input_series:
      - {series: 'up{job="evershard", cluster="a", instance="a1"}', values: 1x620}
      - {series: 'up{job="evershard", cluster="b", instance="b1"}', values: 1x620}
      - {series: 'up{job="evershard", cluster="c", instance="c1"}', values: 1x620}
      - {series: 'evershard_scrubbed_timestamp_seconds{cluster="a", instance="a1"}', values: 0x620}
      - {series: 'evershard_scrubbed_timestamp_seconds{cluster="b", instance="b1"}', values: 0x620}
      - {series: 'evershard_scrubbed_timestamp_seconds{cluster="b", instance="b2"}', values: _x360 108000x9 stale}
    alert_rule_test:
      - {eval_time: 49h, alertname: EvershardScrubOverdue}
      - eval_time: 51h
        alertname: EvershardScrubOverdue
        exp_alerts:
          - exp_labels: {severity: warning, cluster: a}
            exp_annotations: {summary: No scheduled scrub of a has completed for 50 hours.}
          - exp_labels: {severity: warning, cluster: c}
            exp_annotations: {summary: No scheduled scrub of c has completed for 50 hours.}

  - name: the archive falls behind
    interval: 1m
    input_series:
      - {series: 'evershard_archive_lag_bytes{cluster="a", instance="a1"}', values: 0 1610612736x6}
      - {series: 'evershard_archive_lag_bytes{cluster="b", instance="b1"}', values: 1000000000x7}
    alert_rule_test:
      - {eval_time: 4m, alertname: EvershardArchiveLagging}
      - eval_time: 6m
        alertname: EvershardArchiveLagging
        exp_alerts:
          - exp_labels: {severity: warning, cluster: a, instance: a1}
            exp_annotations: {summary: a1 has 1.5GiB of unarchived log.}

  - name: certificates and tokens
    interval: 1m
    input_series:
      # 14 days and 5 minutes, and 15 days.
      - {series: 'evershard_tls_certificate_expiry_timestamp_seconds{cluster="a", instance="a1"}', values: 1209900x9}
      - {series: 'evershard_tls_certificate_expiry_timestamp_seconds{cluster="b", instance="b1"}', values: 1296000x9}
      - {series: 'evershard_tls_reload_failed{cluster="a", instance="a1"}', values: 0 1x6}
      - {series: 'evershard_tls_reload_failed{cluster="b", instance="b1"}', values: 0 1 0x5}
      - {series: 'evershard_access_denied_total{cluster="a", instance="a1", reason="forbidden"}', values: 0+60x15}
      - {series: 'evershard_access_denied_total{cluster="b", instance="b1", reason="forbidden"}', values: 0+1x15}
      - {series: 'evershard_access_denied_total{cluster="b", instance="b1", reason="unauthenticated"}', values: 0 500x14}
    alert_rule_test:
      - {eval_time: 4m, alertname: EvershardCertificateExpiring}
      - eval_time: 6m
        alertname: EvershardCertificateExpiring
        exp_alerts:
          - exp_labels: {severity: warning, cluster: a, instance: a1}
            exp_annotations: {summary: The certificate of a1 expires within 14 days.}
      - {eval_time: 1m, alertname: EvershardTlsReloadFailed}
      - eval_time: 6m
        alertname: EvershardTlsReloadFailed
        exp_alerts:
          - exp_labels: {severity: warning, cluster: a, instance: a1}
            exp_annotations: {summary: a1 cannot load its new TLS or access files and uses the old ones.}
      - {eval_time: 4m, alertname: EvershardAccessDenied}
      - eval_time: 12m
        alertname: EvershardAccessDenied
        exp_alerts:
          - exp_labels: {severity: warning, cluster: a, reason: forbidden}
            exp_annotations: {summary: a keeps denying requests as forbidden.}
