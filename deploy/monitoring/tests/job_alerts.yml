# promtool tests of the alerts on jobs. Samples are a minute apart. A case without exp_alerts expects silence.
# Where instance 1 turns stale and instance 2 follows, the meta leader changes and scrapes in between find none.
rule_files: [../alerts.yml]

tests:
  - name: a stall fires on time across a leader change; the same name in another cluster, a finished job and a lock do not
    interval: 1m
    input_series:
      - {series: 'evershard_job_step{cluster="a", instance="1", training_job="ml"}', values: 0 7x4 stale}
      - {series: 'evershard_job_step{cluster="a", instance="2", training_job="ml"}', values: _x9 7x5 8+1x5}
      - {series: 'evershard_job_workers{cluster="a", instance="1", training_job="ml", state="live"}', values: 2x5 stale}
      - {series: 'evershard_job_workers{cluster="a", instance="2", training_job="ml", state="live"}', values: _x7 2x13}
      - {series: 'evershard_job_step{cluster="b", training_job="ml"}', values: 0+1x20}
      - {series: 'evershard_job_workers{cluster="b", training_job="ml", state="live"}', values: 2x20}
      - {series: 'evershard_job_step{cluster="a", training_job="finished"}', values: 9x20}
      - {series: 'evershard_job_workers{cluster="a", training_job="finished", state="live"}', values: 2 0x19}
      - {series: 'evershard_job_step{cluster="a", training_job="ads/evershard.initialize.2.1"}', values: 0x20}
      - {series: 'evershard_job_workers{cluster="a", training_job="ads/evershard.initialize.2.1", state="live"}', values: 1x20}
    alert_rule_test:
      - {eval_time: 9m, alertname: EvershardJobStalled}
      - eval_time: 11m
        alertname: EvershardJobStalled
        exp_alerts:
          - exp_labels: {severity: warning, cluster: a, training_job: ml}
            exp_annotations: {summary: Job ml has live workers but does not advance.}
      - {eval_time: 15m, alertname: EvershardJobStalled}

  - name: a quiet stream is no stall, but a stream with lag is
    interval: 1m
    input_series:
      - {series: 'evershard_job_step{cluster="a", training_job="ml"}', values: 7x40}
      - {series: 'evershard_job_workers{cluster="a", training_job="ml", state="live"}', values: 2x40}
      - {series: 'evershard_job_stream_lag{cluster="a", instance="1", training_job="ml"}', values: 0x5 stale}
      - {series: 'evershard_job_stream_lag{cluster="a", instance="2", training_job="ml"}', values: _x8 0x11 30x20}
    alert_rule_test:
      - {eval_time: 19m, alertname: EvershardJobStalled}
      - {eval_time: 25m, alertname: EvershardJobStalled}
      - eval_time: 30m
        alertname: EvershardJobStalled
        exp_alerts:
          - exp_labels: {severity: warning, cluster: a, training_job: ml}
            exp_annotations: {summary: Job ml has live workers but does not advance.}

  - name: lag that the workers hold back is no stall
    interval: 1m
    input_series:
      - {series: 'evershard_job_step{cluster="a", training_job="ml"}', values: 7x40}
      - {series: 'evershard_job_workers{cluster="a", training_job="ml", state="live"}', values: 2x40}
      - {series: 'evershard_job_stream_lag{cluster="a", training_job="ml"}', values: 1x19 31x20}
      - {series: 'evershard_job_stream_ready_lag{cluster="a", training_job="ml"}', values: 0x19 30x20}
    alert_rule_test:
      - {eval_time: 19m, alertname: EvershardJobStalled}
      - eval_time: 30m
        alertname: EvershardJobStalled
        exp_alerts:
          - exp_labels: {severity: warning, cluster: a, training_job: ml}
            exp_annotations: {summary: Job ml has live workers but does not advance.}

  - name: lag that keeps growing fires; a burst, a backlog that shrinks and a stalled job do not
    interval: 1m
    input_series:
      - {series: 'evershard_job_stream_lag{cluster="a", training_job="slow"}', values: 0+100x90}
      - {series: 'evershard_job_step{cluster="a", training_job="slow"}', values: 0+5x90}
      - {series: 'evershard_job_workers{cluster="a", training_job="slow", state="live"}', values: 2x90}
      - {series: 'evershard_job_stream_lag{cluster="a", training_job="burst"}', values: 10x34 9000-300x29 10x25}
      - {series: 'evershard_job_step{cluster="a", training_job="burst"}', values: 0+5x90}
      - {series: 'evershard_job_workers{cluster="a", training_job="burst", state="live"}', values: 2x90}
      - {series: 'evershard_job_stream_lag{cluster="a", training_job="backlog"}', values: 9000-50x90}
      - {series: 'evershard_job_step{cluster="a", training_job="backlog"}', values: 0+5x90}
      - {series: 'evershard_job_workers{cluster="a", training_job="backlog", state="live"}', values: 2x90}
      - {series: 'evershard_job_stream_lag{cluster="a", training_job="stalled"}', values: 0+100x90}
      - {series: 'evershard_job_step{cluster="a", training_job="stalled"}', values: 5x90}
      - {series: 'evershard_job_workers{cluster="a", training_job="stalled", state="live"}', values: 2x90}
    alert_rule_test:
      - {eval_time: 55m, alertname: EvershardStreamLagGrowing}
      - eval_time: 76m
        alertname: EvershardStreamLagGrowing
        exp_alerts:
          - exp_labels: {severity: warning, cluster: a, training_job: slow}
            exp_annotations: {summary: Job slow trains more slowly than its events arrive.}

  - name: a worker dies, the leader changes, and the others finish without it
    interval: 1m
    input_series:
      - {series: 'evershard_job_workers{cluster="a", instance="1", training_job="ml", state="live"}', values: 4 3 3 stale}
      - {series: 'evershard_job_workers{cluster="a", instance="1", training_job="ml", state="dead"}', values: 0 1 1 stale}
      - {series: 'evershard_job_workers{cluster="a", instance="2", training_job="ml", state="live"}', values: _x4 3x5 0x80}
      - {series: 'evershard_job_workers{cluster="a", instance="2", training_job="ml", state="dead"}', values: _x4 1x86}
      - {series: 'evershard_job_workers{cluster="a", instance="2", training_job="ml", state="done"}', values: _x4 0x5 3x80}
      - {series: 'evershard_job_workers{cluster="b", training_job="ml", state="live"}', values: 4 3 3 4x87}
      - {series: 'evershard_job_workers{cluster="b", training_job="ml", state="dead"}', values: 0 1 1 0x87}
    alert_rule_test:
      - {eval_time: 2m, alertname: EvershardJobWorkersDead}
      - eval_time: 6m
        alertname: EvershardJobWorkersDead
        exp_alerts:
          - exp_labels: {severity: warning, cluster: a, training_job: ml}
            exp_annotations: {summary: Job ml has 1 dead workers.}
      - {eval_time: 10m, alertname: EvershardJobWorkersDead}
      - {eval_time: 8m, alertname: EvershardJobCrashed}
      - {eval_time: 20m, alertname: EvershardJobCrashed}
      - {eval_time: 80m, alertname: EvershardJobCrashed}

  - name: a job crashes after a resize left two ranks done, and another is aborted; both alerts end after an hour
    interval: 1m
    input_series:
      - {series: 'evershard_job_workers{cluster="a", training_job="ml", state="live"}', values: 2 2 0x70}
      - {series: 'evershard_job_workers{cluster="a", training_job="ml", state="dead"}', values: 0 0 2x70}
      - {series: 'evershard_job_workers{cluster="a", training_job="ml", state="done"}', values: 2x72}
      - {series: 'evershard_job_aborted{cluster="a", training_job="ml"}', values: 0x72}
      - {series: 'evershard_job_workers{cluster="b", training_job="ml", state="live"}', values: 2 2 1x70}
      - {series: 'evershard_job_workers{cluster="b", training_job="ml", state="dead"}', values: 0 0 1x70}
      - {series: 'evershard_job_aborted{cluster="b", instance="1", training_job="ml"}', values: 0 0 1x4 stale}
      - {series: 'evershard_job_aborted{cluster="b", instance="2", training_job="ml"}', values: _x8 1x64}
    alert_rule_test:
      - {eval_time: 5m, alertname: EvershardJobCrashed}
      - eval_time: 7m
        alertname: EvershardJobCrashed
        exp_alerts:
          - exp_labels: {severity: warning, cluster: a, training_job: ml}
            exp_annotations: {summary: All workers of job ml died.}
      - {eval_time: 65m, alertname: EvershardJobCrashed}
      - {eval_time: 1m, alertname: EvershardJobAborted}
      - eval_time: 7m
        alertname: EvershardJobAborted
        exp_alerts:
          - exp_labels: {severity: warning, cluster: b, training_job: ml}
            exp_annotations: {summary: Job ml was aborted because a worker died.}
      - {eval_time: 65m, alertname: EvershardJobAborted}
      - {eval_time: 20m, alertname: EvershardJobWorkersDead}

  - name: checkpoints stop, and the new leader cannot read the target; in another cluster they continue
    interval: 1m
    input_series:
      - {series: 'evershard_job_step{cluster="a", instance="1", training_job="ml"}', values: 0+1x20 stale}
      - {series: 'evershard_job_step{cluster="a", instance="2", training_job="ml"}', values: _x22 22+1x18}
      - {series: 'evershard_job_workers{cluster="a", training_job="ml", state="live"}', values: 2x40}
      - {series: 'evershard_job_checkpoint_interval_seconds{cluster="a", instance="1", training_job="ml"}', values: 300x20 stale}
      - {series: 'evershard_job_checkpoint_interval_seconds{cluster="a", instance="2", training_job="ml"}', values: _x22 300x18}
      - {series: 'evershard_job_checkpoint_age_seconds{cluster="a", instance="1", training_job="ml"}', values: 0+60x20 stale}
      - {series: 'evershard_job_checkpoint_age_seconds{cluster="a", instance="2", training_job="ml"}', values: _x35 0+60x5}
      - {series: 'evershard_job_step{cluster="b", training_job="ml"}', values: 0+1x40}
      - {series: 'evershard_job_workers{cluster="b", training_job="ml", state="live"}', values: 2x40}
      - {series: 'evershard_job_checkpoint_interval_seconds{cluster="b", training_job="ml"}', values: 300x40}
      - {series: 'evershard_job_checkpoint_age_seconds{cluster="b", instance="1", training_job="ml"}', values: 290x26 stale}
      - {series: 'evershard_job_checkpoint_age_seconds{cluster="b", instance="2", training_job="ml"}', values: _x28 290x12}
    alert_rule_test:
      - {eval_time: 25m, alertname: EvershardCheckpointOverdue}
      - eval_time: 27m
        alertname: EvershardCheckpointOverdue
        exp_alerts:
          - exp_labels: {severity: warning, cluster: a, training_job: ml}
            exp_annotations: {summary: Job ml has trained for three intervals without a checkpoint.}
      - {eval_time: 35m, alertname: EvershardCheckpointOverdue}

  - name: of five jobs without a recent checkpoint, only the one that never got its first is overdue
    interval: 1m
    input_series:
      - {series: 'evershard_job_step{cluster="a", training_job="never"}', values: 0+1x40}
      - {series: 'evershard_job_workers{cluster="a", training_job="never", state="live"}', values: 2x40}
      - {series: 'evershard_job_checkpoint_interval_seconds{cluster="a", training_job="never"}', values: 300x40}
      - {series: 'evershard_job_step{cluster="a", training_job="finished"}', values: 0+1x22 22x17}
      - {series: 'evershard_job_workers{cluster="a", training_job="finished", state="live"}', values: 2x22 0x17}
      - {series: 'evershard_job_checkpoint_interval_seconds{cluster="a", training_job="finished"}', values: 300x40}
      - {series: 'evershard_job_checkpoint_age_seconds{cluster="a", training_job="finished"}', values: 0+60x40}
      - {series: 'evershard_job_step{cluster="a", training_job="stalled"}', values: 0 1x39}
      - {series: 'evershard_job_workers{cluster="a", training_job="stalled", state="live"}', values: 2x40}
      - {series: 'evershard_job_checkpoint_interval_seconds{cluster="a", training_job="stalled"}', values: 60x40}
      - {series: 'evershard_job_checkpoint_age_seconds{cluster="a", training_job="stalled"}', values: 0+60x40}
      - {series: 'evershard_job_step{cluster="a", training_job="resumed"}', values: 9x14 10+1x25}
      - {series: 'evershard_job_workers{cluster="a", training_job="resumed", state="live"}', values: 0x14 2x25}
      - {series: 'evershard_job_checkpoint_interval_seconds{cluster="a", training_job="resumed"}', values: 300x40}
      - {series: 'evershard_job_checkpoint_age_seconds{cluster="a", training_job="resumed"}', values: 86400+60x40}
      - {series: 'evershard_job_step{cluster="a", training_job="by-steps"}', values: 0+1x40}
      - {series: 'evershard_job_workers{cluster="a", training_job="by-steps", state="live"}', values: 2x40}
      - {series: 'evershard_job_checkpoint_interval_seconds{cluster="a", training_job="by-steps"}', values: 0x40}
    alert_rule_test:
      - {eval_time: 15m, alertname: EvershardCheckpointOverdue}
      - eval_time: 30m
        alertname: EvershardCheckpointOverdue
        exp_alerts:
          - exp_labels: {severity: warning, cluster: a, training_job: never}
            exp_annotations: {summary: Job never has trained for three intervals without a checkpoint.}

  - name: a job is live for two minutes and dead for one, in turn; another does the same but advances
    interval: 1m
    input_series:
      - {series: 'evershard_job_step{cluster="a", training_job="ml"}', values: 7x14 8}
      - {series: 'evershard_job_workers{cluster="a", training_job="ml", state="live"}', values: 2 2 0 2 2 0 2 2 0 2 2 0 2 2 0}
      - {series: 'evershard_job_workers{cluster="a", training_job="ml", state="dead"}', values: 0 0 2 0 0 2 0 0 2 0 0 2 0 0 2}
      - {series: 'evershard_job_step{cluster="a", training_job="spot"}', values: 0+1x15}
      - {series: 'evershard_job_workers{cluster="a", training_job="spot", state="live"}', values: 2 2 0 2 2 0 2 2 0 2 2 0 2 2 0}
      - {series: 'evershard_job_workers{cluster="a", training_job="spot", state="dead"}', values: 0 0 2 0 0 2 0 0 2 0 0 2 0 0 2}
    alert_rule_test:
      - {eval_time: 7m, alertname: EvershardJobCrashLooping}
      - eval_time: 10m
        alertname: EvershardJobCrashLooping
        exp_alerts:
          - exp_labels: {severity: warning, cluster: a, training_job: ml}
            exp_annotations: {summary: Job ml keeps restarting without taking a step.}
      - eval_time: 11m
        alertname: EvershardJobCrashLooping
        exp_alerts:
          - exp_labels: {severity: warning, cluster: a, training_job: ml}
            exp_annotations: {summary: Job ml keeps restarting without taking a step.}
      - {eval_time: 15m, alertname: EvershardJobCrashLooping}

  - name: the third failed start of a run fires across a leader change, until a step; two do not
    interval: 1m
    input_series:
      - {series: 'evershard_job_failed_starts{cluster="a", training_job="ml", instance="1"}', values: 0 0 1 1 1 2 2 2 3 stale}
      - {series: 'evershard_job_failed_starts{cluster="a", training_job="ml", instance="2"}', values: _x11 4x60 0x9}
      - {series: 'evershard_job_failed_starts{cluster="a", training_job="twice"}', values: 0 1 2 2 0x70}
    alert_rule_test:
      - {eval_time: 7m, alertname: EvershardJobCrashLooping}
      - eval_time: 10m
        alertname: EvershardJobCrashLooping
        exp_alerts:
          - exp_labels: {severity: warning, cluster: a, training_job: ml}
            exp_annotations: {summary: Job ml keeps restarting without taking a step.}
      - eval_time: 65m
        alertname: EvershardJobCrashLooping
        exp_alerts:
          - exp_labels: {severity: warning, cluster: a, training_job: ml}
            exp_annotations: {summary: Job ml keeps restarting without taking a step.}
      - {eval_time: 75m, alertname: EvershardJobCrashLooping}

  - name: a diverged run fires until it is rewound
    interval: 1m
    input_series:
      - {series: 'evershard_job_diverged{cluster="a", training_job="ml"}', values: 0 0 1x70 0x5}
    alert_rule_test:
      - {eval_time: 1m, alertname: EvershardRunDiverged}
      - eval_time: 70m
        alertname: EvershardRunDiverged
        exp_alerts:
          - exp_labels: {severity: warning, cluster: a, training_job: ml}
            exp_annotations: {summary: Run ml skips its batches without taking a step.}
      - {eval_time: 74m, alertname: EvershardRunDiverged}

  - name: a worker that stays slow fires; a validation of five minutes does not
    interval: 1m
    input_series:
      - {series: 'evershard_job_delaying_workers{cluster="a", training_job="ml"}', values: 0 1x20}
      - {series: 'evershard_job_delaying_workers{cluster="a", training_job="validating"}', values: 0x12 1x4 0x3}
    alert_rule_test:
      - {eval_time: 14m, alertname: EvershardJobDelayedByWorker}
      - eval_time: 17m
        alertname: EvershardJobDelayedByWorker
        exp_alerts:
          - exp_labels: {severity: warning, cluster: a, training_job: ml}
            exp_annotations: {summary: Job ml waits for 1 slow or hung workers.}

  - name: the first non-finite value fires, and so does a later one; a count from before the first scrape does not
    interval: 1m
    input_series:
      - {series: 'up{job="evershard", cluster="a", instance="1"}', values: 1x60}
      - {series: 'evershard_non_finite_total{cluster="a", instance="1", table="items"}', values: _x20 1x29 2x10}
      - {series: 'evershard_non_finite_total{cluster="a", instance="1", table="old"}', values: 5x60}
    alert_rule_test:
      - {eval_time: 5m, alertname: EvershardNonFiniteValues}
      - eval_time: 21m
        alertname: EvershardNonFiniteValues
        exp_alerts:
          - exp_labels: {severity: warning, cluster: a, table: items}
            exp_annotations: {summary: Table items has received NaN or infinite values.}
      - {eval_time: 40m, alertname: EvershardNonFiniteValues}
      - eval_time: 51m
        alertname: EvershardNonFiniteValues
        exp_alerts:
          - exp_labels: {severity: warning, cluster: a, table: items}
            exp_annotations: {summary: Table items has received NaN or infinite values.}
