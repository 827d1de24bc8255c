#!/usr/bin/env bash
# Known bugs (common/mutants/src/lib.rs), one at a time: each must make the test beside it fail. Without any of them all of these
# tests must pass. ONLY=name tries one.
source "$(dirname "$0")/common.sh"

# Mutant, test binary, and the cheapest test that must catch it.
MUTANTS="\
ack-before-fsync evershard-storage::log crash::no_power_cut_loses_what_was_acknowledged
no-dedup evershard::simulation every_push_counts_once_and_replicas_are_equal
sessions-left-out evershard::simulation every_push_counts_once_and_replicas_are_equal
version-ignored evershard::simulation every_push_counts_once_and_replicas_are_equal
purge-past-flush evershard::simulation every_push_counts_once_and_replicas_are_equal
attempt-unnumbered evershard-tests::cluster late_attempts::every_command_refuses_an_attempt_that_its_retry_has_overtaken
rebuilt-answers-early evershard-tests::cluster reads_of_copies::a_new_voter_answers_only_with_the_rows_from_before_its_promotion
stale-lease evershard-raft::simulation leases::a_leader_that_is_cut_off_does_not_serve_past_its_lease
fsync-retried evershard-storage::log basics::the_first_failed_sync_stops_the_log
commit-without-quorum evershard::simulation every_push_counts_once_and_replicas_are_equal
duplicates-twice evershard::simulation every_push_counts_once_and_replicas_are_equal
gradients-shifted evershard-shard tests::rules::an_evicted_row_shifts_no_gradient_of_a_batch_that_was_under_way
vote-not-synced evershard-storage::log crash::no_power_cut_loses_what_was_acknowledged
hold-outlives-leader evershard-tests::cluster cut_again::a_worker_that_another_leader_let_go_is_not_taken_for_held
held-remembered evershard-control job::holds::looks::who_was_held_before_is_not_taken_for_held_again
jobs-only-counted evershard-tests::cluster cut_again::a_worker_that_joins_when_all_are_held_is_neither_ahead_nor_behind
forgotten-is-fatal evershard-tests::cluster cut_again::a_base_that_another_cut_first_makes_this_one_a_base
cut-scan-left evershard-shard tests::cut_given_up::a_ticket_that_goes_while_its_cut_is_applied_leaves_no_scan
replay-unannounced evershard-raft::cluster whatever_is_applied_was_announced_before
ping-renews-lease evershard-raft::simulation sleeping::a_sleeping_leader_serves_nothing_without_its_followers
ping-proves-leader evershard-raft::simulation sleeping::a_leader_that_stops_on_a_live_node_is_replaced
sleep-before-commit evershard-raft::simulation sleeping::followers_learn_the_last_commit_before_the_group_sleeps
publish-unverified evershard-tests::cluster summed_steps::a_step_is_not_published_while_a_shard_lacks_a_part
spill-moves-replay evershard-shard tests::cold::a_spill_frees_cold_rows_and_loses_no_hot_ones
handover-skipped evershard-simulator::histories checks::rows_are_linearizable_across_restores
sums-of-others evershard-simulator::histories checks::a_checkpoint_holds_no_gradient_of_another_namespace
copy-built-upon evershard-simulator::histories checks::a_checkpoint_is_whole_beside_copied_ones
checkpoints-unqueued evershard-simulator::histories checks::concurrent_checkpoints_wait_their_turn
resend-refused evershard-simulator::histories checks::an_accepted_step_ends_under_a_new_leader
tables-unrepaired evershard-simulator::histories checks::a_recovered_cluster_serves_every_table_that_it_lists
session-not-returned evershard-simulator::histories checks::cancelled_pushes_leave_no_session
quota-bypassed evershard-simulator::histories checks::quotas_hold_through_every_node
split-unmarked evershard-simulator::histories checks::a_copy_follows_across_a_split_and_a_merge
merge-loses-run evershard-simulator::histories checks::a_copy_follows_across_a_split_and_a_merge
outdated-rule-evicts evershard-simulator::histories beyond_memory::sizes_are_exact_and_only_the_rule_in_force_evicts
release-forgets-offset evershard-simulator::histories checks::events_count_once_while_partitions_move
key-overflow-ignored evershard-shard recent_keys::tests::keys_beyond_the_limit_give_no_partial_set
rewrite-forgets-progress evershardctl commands::checkpoint::follow::copy::tests::a_rewrite_in_several_rounds_removes_only_the_rows_that_were_not_sent
copy-outlives-recovery evershard-tests::cluster follow_after_recovery::a_copy_is_rewritten_after_an_unsafe_recovery
local-state-unchecked evershard-tests::cluster roles::a_scoped_token_cannot_use_the_local_state_of_another_namespace
relay-skips-tls evershard-security connector::tests::a_relayed_connection_has_tls_up_to_the_server
lane-on-two-threads evershard-raft apply_queue::tests::any_thread_takes_any_lane_but_no_lane_runs_twice
range-sums-every-key evershard-shard apply::step_parts::tests::any_number_of_ranges_gives_the_same_rows_in_the_same_parts
early-rows-of-one-rank evershard-simulator::histories checks::early_rows_are_those_that_the_step_commits
step-rate-not-logged evershard-simulator::histories checks::early_rows_are_those_that_the_step_commits
sections-share-index evershard-tests::cluster many_tables::copies_of_different_ages_are_refreshed_together_from_memory_and_disk
waiting-push-overtaken evershard-api service::push_order::tests::a_push_waits_only_for_earlier_ones_to_its_shard
splits-share-number evershard-meta splits::tests::splits_on_different_nodes_run_together_from_version_9
full-stream-refuses evershard-meta streams::tests::a_full_stream_restarts_at_every_cluster_version
loss-unnoticed evershard-node peer::loss::tests::a_tenth_is_noticed_within_twenty_seconds_and_until_it_ends
answer-unsettled evershard-tests::cluster decided_steps::an_answered_step_counts_once_although_its_end_is_not_logged
size-of-memory evershard-shard tests::cold::the_row_count_is_exact_without_a_scan_when_rows_leave_memory_and_after_a_restart
spilled-counted-twice evershard-shard tests::rules::max_rows_evicts_only_the_excess_while_rows_leave_memory_and_return
quota-needs-shard evershard-tests::cluster quotas::a_node_without_shards_enforces_the_byte_quota
absence-kept evershard-shard tests::cold::a_new_id_is_looked_up_on_disk_once_and_again_after_its_row_has_left
copy-admitted evershard-simulator::histories operator::copies_of_running_servers_are_refused
rollback-unnoticed evershard-simulator::histories operator::a_rolled_back_disk_does_not_vote
any-cluster-answers evershard-simulator::histories operator::an_old_client_does_not_reach_a_new_cluster
delta-on-any-history evershard-simulator::histories operator::backups_do_not_join_the_histories_of_a_rollback
archive-never-forks evershard-simulator::histories operator::a_replay_after_a_rollback_follows_the_new_history
owned-by-name evershard-simulator::histories operator::a_job_keeps_the_checkpoints_of_its_namesake
schedule-without-lease evershard-simulator::histories operator::a_drill_leaves_the_original_checkpoints_alone
ordered-by-clock evershard-simulator::histories operator::checkpoints_keep_their_order_when_the_clock_steps
returned-replica-blocks evershard-simulator::histories operator::a_volume_that_returns_during_its_repair_ends_the_repair
refusal-wears-off evershard-simulator::histories operator::a_second_history_is_refused_through_a_crash_loop
replaced-server-stays evershard-simulator::histories operator::a_frozen_server_exits_although_its_replacement_is_down
idle-copy-holds-lease evershard-simulator::histories operator::an_idle_copy_leaves_the_schedule_to_its_original
first-interval-restarts evershard-simulator::histories operator::a_schedule_by_time_makes_its_first_checkpoint_through_restarts
failover-loses-step evershard-tests::cluster summed_steps::a_run_with_killed_leaders_ends_with_the_bits_of_an_undisturbed_one
snapshot-unverified evershard-tests::cluster large_stores::a_corrupt_sender_votes_until_the_new_disk_is_filled_and_is_then_rebuilt
absence-holds-nothing evershard-tests::cluster large_stores::a_rolling_restart_sends_a_snapshot_only_if_the_missed_log_exceeds_the_store
stale-mirror-stored evershard-tests::cluster mirrors::a_stale_copy_never_loads
abandoned-is-ancestor evershard-simulator::histories unattended::runs_are_rewound_and_lose_their_hosts_beside_a_split
hold-ignored evershard-simulator::histories resident::a_commit_overwrites_no_write_of_another_client
outside-write-ignored evershard-simulator::histories unattended::a_run_that_goes_back_undoes_no_write_of_another_client
split-drops-hold evershard-simulator::histories resident::a_hold_outlasts_a_split
committing-evicted evershard-simulator::histories resident::a_tiny_cache_keeps_the_rows_that_are_being_committed"

if [ -n "${ONLY:-}" ]; then
    MUTANTS="$(grep "^$ONLY " <<< "$MUTANTS")" || fail "ONLY is the name of a mutant, not '$ONLY'"
fi
unset EVERSHARD_MUTANT
# Some faults need one of several schedules. The gate runs only one of them.
export EVERSHARD_TEST_SCHEDULES=8
scripts/setup.sh test
use_rocksdb
cargo nextest run "${WORKSPACE[@]}" --no-run
scratch="$(mktemp -d)"
output="$scratch/output"
trap 'rm -rf "$scratch"' EXIT

# Runs the tests that the filter $1 chooses: 0 when all passed, 1 when one failed. Anything else is no answer, and ends this script.
passes() {
    local status=0
    cargo nextest run "${WORKSPACE[@]}" --color never --failure-output immediate -E "$1" < /dev/null > "$output" 2>&1 || status=$?
    case "$status" in
        0) return 0 ;;
        100) return 1 ;; # nextest: a test failed
        *)
            cat "$output" >&2
            fail "the tests did not run: status $status"
            ;;
    esac
}

filter_of() { printf '(binary_id(=%s) and test(=%s))' "$1" "$2"; }

# What the output says of the failed test: seeds begun, where it counts them, and seconds.
effort() {
    local seeds seconds
    seeds="$(grep -cE '^ *seed [0-9]+$' "$output" || true)"
    seconds="$(sed -nE 's/^ *(FAIL|TIMEOUT|ABORT|SIG[A-Z]+) \[ *([0-9.]+)s\].*/\2/p' "$output" | head -n 1)"
    case "$seeds" in
        0) ;;
        1) printf '1 seed, ' ;;
        *) printf '%s seeds, ' "$seeds" ;;
    esac
    printf '%.1f s' "${seconds:-0}"
}

# The first panic's message.
message() { grep -m 1 -A 1 'panicked at' "$output" | tail -n 1 | sed 's/^ *//' | cut -c 1-100; }

say "first without a mutant"
all=""
while read -r binary test; do
    all+="${all:+ or }$(filter_of "$binary" "$test")"
done < <(cut -d ' ' -f 2,3 <<< "$MUTANTS" | sort -u)
passes "$all" || { cat "$output" >&2; fail "these tests fail without a mutant: they prove nothing"; }

width="$(awk '{ n = length($3); if (n > w) w = n } END { print w }' <<< "$MUTANTS")"
row() { printf "%-24s  %-${width}s  %-16s  %s\n" "$@"; }
row mutant "caught by" after "and said"
survivors=""
while read -r mutant binary test; do
    # Servers leave their data behind when their test fails, as it must here.
    if EVERSHARD_MUTANT="$mutant" TMPDIR="$scratch" passes "$(filter_of "$binary" "$test")"; then
        survivors+=" $mutant"
        row "$mutant" "nobody: $binary passes" - -
    else
        row "$mutant" "$test" "$(effort)" "$(message || true)"
    fi
done <<< "$MUTANTS"
[ -z "$survivors" ] || fail "not caught:$survivors"
