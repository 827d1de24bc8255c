# Prometheus rules for Evershard; docs/operations/monitoring.md says what to do about each alert.
# Targets need the labels job="evershard" and cluster. Scrape and evaluate at least once a minute.
groups:
  - name: evershard-availability
    rules:
      # Service discovery drops the target of a pod without an address, which leaves no `up` series to be 0.
      - alert: EvershardClusterDown
        expr: |
          group by (cluster) (last_over_time(up{job="evershard"}[1d]))
          unless on (cluster) up{job="evershard"} == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Prometheus cannot scrape any node of {{ $labels.cluster }}.

      - alert: EvershardNodeDown
        expr: up{job="evershard"} == 0 and on (cluster) up{job="evershard"} == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: Prometheus cannot scrape {{ $labels.instance }}.

      - record: cluster:evershard_targets:count
        expr: count by (cluster) (up{job="evershard"})

      # Counts targets, because a pod can return under another instance label. The old and new series then
      # overlap briefly, so only a count that lasted ten minutes is expected.
      - alert: EvershardNodeMissing
        expr: |
          max_over_time(min_over_time(cluster:evershard_targets:count[10m])[1h:1m])
          - cluster:evershard_targets:count > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Prometheus has lost {{ $value }} of the targets of {{ $labels.cluster }}.

      - alert: EvershardNodeNotReady
        expr: evershard_node_ready == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is not ready."

      - alert: EvershardShardsLeaderless
        expr: max by (cluster) (evershard_leaderless_shards) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} shards of {{ $labels.cluster }} have no leader."

      - alert: EvershardShardsUnderReplicated
        expr: max by (cluster) (evershard_under_replicated_shards) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} shards of {{ $labels.cluster }} have too few live replicas."

      # One crash causes an election for each shard that the node led, so this counts scrapes, not elections.
      - alert: EvershardFrequentFailovers
        expr: max by (cluster) (changes(evershard_elections_total{cause="failover"}[30m])) >= 5
        labels: {severity: warning}
        annotations:
          summary: Leaders of {{ $labels.cluster }} fail over repeatedly.

  - name: evershard-storage
    rules:
      - alert: EvershardDiskLow
        expr: evershard_disk_low == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} is out of disk space and rejects pushes."

      - alert: EvershardDiskFilling
        expr: predict_linear(evershard_disk_free_bytes[1h], 4 * 3600) < evershard_disk_low_water_bytes
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} will be out of disk space within four hours."

      - alert: EvershardDiskStalled
        expr: evershard_disk_stalled == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: The disk of {{ $labels.instance }} does not respond.

      - alert: EvershardSlowFsync
        expr: histogram_quantile(0.99, rate(evershard_log_fsync_seconds_bucket[5m])) > 0.25
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The p99 fsync latency of {{ $labels.instance }} is above 250 ms.

      # The leader counts these, so the instance label would name the wrong node.
      - alert: EvershardAcknowledgedWritesLost
        expr: sum by (cluster, shard) (increase(evershard_replica_forgotten_total[1h])) > 0
        labels: {severity: critical}
        annotations:
          summary: A follower of shard {{ $labels.shard }} lost log entries that it had acknowledged.

      - alert: EvershardMemoryCorruption
        expr: increase(evershard_log_entries_damaged_total[1h]) > 0
        labels: {severity: critical}
        annotations:
          summary: Log entries were corrupted in the memory of {{ $labels.instance }}.

      - alert: EvershardReplicasDiverged
        expr: sum by (cluster) (increase(evershard_scrubs_total{result=~"different|quarantined"}[1h])) > 0
        labels: {severity: critical}
        annotations:
          summary: A scrub of {{ $labels.cluster }} found replicas that differ.

      # Two default scrub intervals plus two hours. A restart clears the timestamp, hence max_over_time.
      - alert: EvershardScrubOverdue
        expr: |
          max by (cluster) (up{job="evershard"}) == 1 and on (cluster) up{job="evershard"} offset 50h == 1
          unless on (cluster) time() - max_over_time(evershard_scrubbed_timestamp_seconds[50h]) < 50 * 3600
        labels: {severity: warning}
        annotations:
          summary: No scheduled scrub of {{ $labels.cluster }} has completed for 50 hours.

  - name: evershard-backups
    rules:
      - alert: EvershardCheckpointFailed
        expr: sum by (cluster) (increase(evershard_scheduled_checkpoints_total{result="failed"}[15m])) > 0
        labels: {severity: warning}
        annotations:
          summary: A scheduled checkpoint of {{ $labels.cluster }} failed.

      # Half the default archive_hold_bytes.
      - alert: EvershardArchiveLagging
        expr: evershard_archive_lag_bytes > 2 ^ 30
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | humanize1024 }}B of unarchived log."

      - alert: EvershardArchiveGap
        expr: sum by (cluster) (increase(evershard_archive_gaps_total[1h])) > 0
        labels: {severity: warning}
        annotations:
          summary: The log archive of {{ $labels.cluster }} has a gap.

  - name: evershard-jobs
    rules:
      # Only the meta leader exports job metrics. These rules drop the instance label and keep the last value
      # while no node exports one, so that a new leader neither resolves an alert nor restarts its timer.
      - record: training_job:evershard_job_step:max
        expr: |
          max by (cluster, training_job) (evershard_job_step)
          or max by (cluster, training_job) (last_over_time(evershard_job_step[3m]))

      - record: training_job:evershard_job_workers:max
        expr: |
          max by (cluster, training_job, state) (evershard_job_workers)
          or max by (cluster, training_job, state) (last_over_time(evershard_job_workers[3m]))

      - record: training_job:evershard_job_aborted:max
        expr: |
          max by (cluster, training_job) (evershard_job_aborted)
          or max by (cluster, training_job) (last_over_time(evershard_job_aborted[3m]))

      - record: training_job:evershard_job_checkpoint_interval_seconds:max
        expr: |
          max by (cluster, training_job) (evershard_job_checkpoint_interval_seconds)
          or max by (cluster, training_job) (last_over_time(evershard_job_checkpoint_interval_seconds[3m]))

      - record: training_job:evershard_job_stream_lag:max
        expr: |
          max by (cluster, training_job) (evershard_job_stream_lag)
          or max by (cluster, training_job) (last_over_time(evershard_job_stream_lag[3m]))

      - record: training_job:evershard_job_failed_starts:max
        expr: |
          max by (cluster, training_job) (evershard_job_failed_starts)
          or max by (cluster, training_job) (last_over_time(evershard_job_failed_starts[3m]))

      - record: training_job:evershard_job_diverged:max
        expr: |
          max by (cluster, training_job) (evershard_job_diverged)
          or max by (cluster, training_job) (last_over_time(evershard_job_diverged[3m]))

      - record: training_job:evershard_job_delaying_workers:max
        expr: |
          max by (cluster, training_job) (evershard_job_delaying_workers)
          or max by (cluster, training_job) (last_over_time(evershard_job_delaying_workers[3m]))

      # Servers up to 0.3.0 report only the whole lag.
      - record: training_job:evershard_job_stream_ready_lag:max
        expr: |
          max by (cluster, training_job) (evershard_job_stream_ready_lag)
          or max by (cluster, training_job) (last_over_time(evershard_job_stream_ready_lag[3m]))
          or training_job:evershard_job_stream_lag:max

      # The live workers of each running job. Finished, crashed and aborted jobs have no series, and neither
      # has the job that serves as a lock while a table is initialized.
      - record: training_job:evershard_job_workers:running
        expr: |
          max without (state) (
            training_job:evershard_job_workers:max{state="live", training_job!~"(.*/)?evershard[.]initialize[.].*"}
          ) > 0
          unless training_job:evershard_job_aborted:max == 1

      # The Unix time since which a job has advanced without a pause of ten minutes.
      - record: training_job:evershard_job_step:advancing_since
        expr: |
          (training_job:evershard_job_step:advancing_since or timestamp(training_job:evershard_job_step:max))
          and changes(training_job:evershard_job_step:max[10m]) > 0

      # A job that has trained all it can of its stream waits for more, and is not stalled.
      - alert: EvershardJobStalled
        expr: |
          changes(training_job:evershard_job_step:max[2m]) == 0
          and training_job:evershard_job_workers:running
          unless training_job:evershard_job_stream_ready_lag:max == 0
        for: 8m
        labels: {severity: warning}
        annotations:
          summary: Job {{ $labels.training_job }} has live workers but does not advance.

      # Lag has no common unit, so this compares a job with itself. Bursts and a shrinking backlog do not match.
      - alert: EvershardStreamLagGrowing
        expr: |
          min_over_time(training_job:evershard_job_stream_lag:max[10m])
            > max_over_time(training_job:evershard_job_stream_lag:max[10m] offset 30m)
          and changes(training_job:evershard_job_step:max[10m]) > 0
          and training_job:evershard_job_workers:running
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: Job {{ $labels.training_job }} trains more slowly than its events arrive.

      - alert: EvershardJobWorkersDead
        expr: |
          max without (state) (training_job:evershard_job_workers:max{state="dead"}) > 0
          and training_job:evershard_job_workers:running
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Job {{ $labels.training_job }} has {{ $value }} dead workers.

      # The job ran within the last hour, and no worker has finished in that hour.
      - alert: EvershardJobCrashed
        expr: |
          max without (state) (training_job:evershard_job_workers:max{state="dead"}) > 0
          and last_over_time(training_job:evershard_job_workers:running[1h])
          unless training_job:evershard_job_workers:running
          unless training_job:evershard_job_aborted:max == 1
          unless ignoring (state) (
            training_job:evershard_job_workers:max{state="done"}
            > min_over_time(training_job:evershard_job_workers:max{state="done"}[1h])
          )
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: All workers of job {{ $labels.training_job }} died.

      # The servers count the failed starts of a run, however short they are. In any other job, this looks for
      # workers that die and return while the clock stands still.
      - alert: EvershardJobCrashLooping
        expr: |
          training_job:evershard_job_failed_starts:max >= 3
          or (
            changes(training_job:evershard_job_step:max[20m]) == 0
            and ignoring (state) resets(training_job:evershard_job_workers:max{state="live"}[20m]) >= 3
            and ignoring (state) resets(training_job:evershard_job_workers:max{state="dead"}[20m]) >= 3
            unless training_job:evershard_job_stream_ready_lag:max == 0
          )
        labels: {severity: warning}
        annotations:
          summary: Job {{ $labels.training_job }} keeps restarting without taking a step.

      - alert: EvershardRunDiverged
        expr: training_job:evershard_job_diverged:max == 1
        labels: {severity: warning}
        annotations:
          summary: Run {{ $labels.training_job }} skips its batches without taking a step.

      - alert: EvershardJobDelayedByWorker
        expr: training_job:evershard_job_delaying_workers:max > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: Job {{ $labels.training_job }} waits for {{ $value }} slow or hung workers.

      # A series begins with its first event, which increase() does not see.
      - alert: EvershardNonFiniteValues
        expr: |
          group by (cluster, table) (
            increase(evershard_non_finite_total[15m]) > 0
            or (evershard_non_finite_total > 0 unless evershard_non_finite_total offset 15m)
              and on (cluster, instance) up{job="evershard"} offset 15m == 1
          )
        labels: {severity: warning}
        annotations:
          summary: Table {{ $labels.table }} has received NaN or infinite values.

      - alert: EvershardJobAborted
        expr: training_job:evershard_job_aborted:max == 1 unless training_job:evershard_job_aborted:max offset 1h == 1
        labels: {severity: warning}
        annotations:
          summary: Job {{ $labels.training_job }} was aborted because a worker died.

      # Schedules skip idle jobs, so age alone is no fault. The age is also absent before the first checkpoint,
      # and while a new meta leader cannot read the target.
      - alert: EvershardCheckpointOverdue
        expr: |
          time() - training_job:evershard_job_step:advancing_since
            > 3 * (training_job:evershard_job_checkpoint_interval_seconds:max > 0)
          and training_job:evershard_job_workers:running
          unless min by (cluster, training_job) (evershard_job_checkpoint_age_seconds)
            <= 3 * training_job:evershard_job_checkpoint_interval_seconds:max
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Job {{ $labels.training_job }} has trained for three intervals without a checkpoint.

  - name: evershard-security
    rules:
      - alert: EvershardCertificateExpiring
        expr: evershard_tls_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: The certificate of {{ $labels.instance }} expires within 14 days.

      - alert: EvershardTlsReloadFailed
        expr: evershard_tls_reload_failed == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot load its new TLS or access files and uses the old ones."

      - alert: EvershardAccessDenied
        expr: sum by (cluster, reason) (rate(evershard_access_denied_total[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.cluster }} keeps denying requests as {{ $labels.reason }}."
