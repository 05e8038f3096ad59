//! Coverage probes: counters of rare states in this crate.

coracle_wal::declare_probes! {
    /// A core declined leadership, because its clock was far from the cluster's time.
    clock_wrong,
    /// Proposals were refused, because their leader could not tell the time.
    time_unknown,
    /// A leader contacted a node without a replica of its created shard, which then started one.
    created_replica_joined,
    /// A message reached a founder of a shard before the founder had learned of the shard.
    created_message_waited,
    /// The replica of a created shard was dropped.
    created_replica_dropped,
    /// A crowded core delayed an event about a peer for some of its replicas.
    wakeups_delayed,
    /// A core lowered its limit on active replicas, because a tick was late.
    wakeups_slowed,
    /// A request to an idle shard waited because too many others were waking.
    wakeup_request_held,
    /// A crowded core stopped ticking a replica that has no leader.
    replica_parked,
    /// A replica that was removed from its shard discarded its data.
    replica_freed,
    /// A replica was freed although its own log did not have its removal.
    unaware_replica_freed,
    /// A replica whose state machine could not be replaced was freed when its core stopped.
    replica_freed_at_stop,
    /// A freed replica had a snapshot to delete.
    freed_snapshot_deleted,
    /// A removal notice was outdated, or its replica was busy.
    removal_notice_ignored,
    /// A node of another cluster with the same name was refused.
    foreign_cluster_refused,
    /// A snapshot of another cluster was refused.
    foreign_snapshot_refused,
    /// The state machine hook of a quiescent shard was called.
    hook_called_asleep,
    /// A state machine's hook was due, but a leadership transfer or a snapshot restore prevented
    /// the call.
    hook_held,
    /// A proposal made by a state machine's hook was refused or lost.
    hook_refused,
    /// A state machine's hook was called again in the same term after it had been paused.
    hook_retried,
    /// A state machine's hook returned too many payloads, or one that was too large.
    hook_went_too_far,
    /// A read index request timed out and was repeated.
    question_asked_again,
    /// A read index reply did not cover reads that arrived after its request was sent. These reads
    /// wait for the next request.
    question_served_not_all,
    /// A follower answered a bounded-staleness read that had waited.
    bounded_read_on_follower,
    /// A bounded-staleness read was refused because freshness could not be confirmed in time.
    bounded_read_given_up,
    /// This core and a peer disagreed for a while about which shards are quiescent.
    peer_doubted,
    /// The failure detector extended its peers' deadlines because this process had been paused.
    detector_forgave,
    /// A node heartbeat was not sent because the connection was full or closing.
    node_heartbeat_withheld as "pulse_withheld",
    /// A joining replica took no snapshot because its log had no configuration yet.
    snapshot_without_configuration,
    /// A segment got no summary because it contains a configuration entry.
    summary_spoiled,
    /// A reconfiguration was refused while it waited for those replies.
    quorum_probe_failed,
    /// A reconfiguration was refused because it would add a node that is not a cluster member.
    stranger_refused,
    /// A stale or bounded read reached a replica that had left its shard.
    old_read_refused,
    /// A slow subscriber missed an event.
    event_missed,
    /// Recovery skipped the first entries of an `EntryRun` because they had been compacted.
    run_replayed_in_part,
    /// A read of evicted entries began in the middle of an `EntryRun`.
    run_read_in_part,
    /// A batch ended with only its first commands known to be applied.
    batch_interrupted,
    /// A busy core held back a shard's proposals, to batch them, until earlier proposals were
    /// committed.
    proposals_collected,
    /// A follower on a core with many jobs waited for more entries before it applied any.
    job_postponed,
    /// An outcome was larger than an entry.
    outcome_in_parts,
    /// A leader took back an entry that could not get its outcome.
    entry_withdrawn,
    /// A leader was deposed while a job ran its commands.
    outcomes_dropped,
    /// A turn of the event loop stopped taking events because it had reached its limit of shards to
    /// process.
    turn_short,
    /// An acknowledgement left a replica with no work, so the event loop skipped the replica.
    visit_skipped,
    /// A number stood for a follower's reply to an append.
    ack_shared,
    /// The log had no room for the entries of a numbered append, so its reply travelled in full.
    ack_behind_refused,
    /// A damaged snapshot was removed, so that one of the same index can take its place.
    snapshot_rotten_given_up,
    /// A follower that had installed a snapshot was sent log entries, although a newer snapshot
    /// existed.
    log_preferred_after_snapshot,
    /// A replica without a leader learned of one through a peer.
    leader_learned_through_peer,
    /// A leader's announcement showed that a replica had missed its own removal.
    removal_learned_from_announcement,
    /// A leader contacted a replica that an earlier announcement had excluded.
    announcement_superseded,
    /// A follower that got only heartbeats asked for its leader's commit index.
    commit_index_requested,
    /// A durable machine was opened again, and continued from its files.
    healed_from_files,
    /// A durable machine was opened again without a state, and replayed the whole log.
    healed_from_log,
    /// A durable machine was opened again without a state, and its replica discarded its log.
    healed_from_peers,
    /// A leader could not spare a replica that asked to be rebuilt.
    rebuild_denied,
    /// Recovery found data of a later term than the stored hard state.
    hard_state_lost,
    /// Several small snapshots were stored together.
    snapshots_grouped,
    /// A snapshot relied on a sync of the directory that another one had started.
    snapshot_dir_sync_shared,
    /// A snapshot had to wait for the term of its last entry to be durable.
    snapshot_before_term_durable,
    /// Damage that recovery found in the log affected only obsolete records.
    replay_damage_outlived,
    /// Damage that recovery found in the log was covered by a snapshot.
    replay_damage_outlived_by_snapshot,
    /// The newest snapshot could not be read at startup.
    snapshot_unreadable_at_start,
    /// Queries failed because the heartbeat round that should confirm leadership failed.
    queries_lost,
    /// A query was refused because too many were pending.
    queries_full,
    /// A request was refused: the core's queue is full.
    requests_full,
    /// Receiving from a peer paused because the core's event queue was full.
    mailbox_full,
    /// A turn of the event loop left events for the next turn.
    frames_full,
    /// A shard left committed entries to be applied in the next turn of the event loop.
    events_left_over,
    /// A shard left committed entries for the next turn.
    entries_left_over,
    /// A proposal's entry was replaced by another entry.
    proposal_replaced,
    /// A read was piggybacked on a proposal, and needed no entry.
    read_rode,
    /// A proposal was truncated from the log, and its outcome is unknown.
    proposal_cut,
    /// Proposals were abandoned after leadership was lost.
    proposals_given_up,
    /// A proposal was larger than this core allows.
    proposal_too_large,
    /// The log temporarily refused a group of records for lack of space.
    group_refused,
    /// A group of records was appended to the log in several pieces.
    group_split,
    /// A group of records was queued after a group that the log had refused.
    group_queued,
    /// Proposals were refused because records that the log had refused were still queued.
    log_backlog_full,
    /// A space-freeing proposal was accepted on a full disk.
    space_freeing_admitted as "relief_admitted",
    /// A proposal was refused because no majority of its shard had disk space.
    majority_full,
    /// A state machine took so long that its remaining entries waited for the next turn of the
    /// event loop.
    apply_paused,
    /// A log that was behind took a small write of a shard that had no other waiting.
    small_write_spared,
    /// A replica paused for the other shards of its core, after a slow call of its state machine.
    overrun_paused,
    /// A group of records overtook older groups of other shards that did not fit in the log.
    group_overtakes,
    /// A peer message was dropped because the log could not accept its entries.
    message_dropped_log_full,
    /// A peer message was dropped because too many records that the log had refused were still
    /// queued.
    message_dropped_overdue,
    /// A message was refused because a connection's buffer was full.
    link_buffer_full,
    /// A message was dropped because there was no connection.
    link_missing,
    /// A disconnect was reported after a newer connection had been established.
    link_end_outdated,
    /// A connection was silent for too long.
    link_silent,
    /// A connection closed in the middle of a frame, or delivered an invalid frame.
    frame_bad,
    /// A second process under one node id was refused.
    duplicate_node_refused,
    /// A peer was refused because this core was stopping.
    peer_refused_stopping,
    /// A peer did not send HELLO in time.
    hello_timeout,
    /// A connection was closed because too many handshakes were in progress.
    handshakes_full,
    /// Contact from a member cut short the pause between attempts to dial it.
    dial_poked,
    /// A snapshot transfer waited for the core's bandwidth budget.
    transfer_budget_waited,
    /// A snapshot receiver had more outstanding requests than the sender accepts.
    transfer_requests_full,
    /// A snapshot receiver was asked to retry later because the sender was serving too many
    /// transfers.
    transfer_served_too_many,
    /// A snapshot receiver sent no request for too long.
    transfer_connection_idle,
    /// A snapshot receiver read no data for too long.
    transfer_puller_takes_nothing,
    /// A requested chunk was damaged on the sender's disk.
    transfer_chunk_damaged_at_source,
    /// A snapshot receiver abandoned a sender that was unreachable or delivered nothing.
    transfer_unreachable,
    /// A snapshot receiver cancelled its transfer.
    transfer_cancelled,
    /// A sender did not have the requested snapshot.
    transfer_snapshot_unknown,
    /// A sender's snapshot changed while keeping the same id.
    transfer_manifest_changed,
    /// A snapshot transfer resumed from the data that an earlier transfer had stored.
    transfer_resumed_from_disk,
    /// The sender of a snapshot was silent for too long.
    transfer_silent,
    /// A chunk was requested again.
    transfer_chunk_asked_again,
    /// A snapshot transfer was abandoned after too many requests for one chunk.
    transfer_chunk_given_up,
    /// An update for another core did not fit into its mailbox.
    other_core_missed_update,
    /// Several chunks of a snapshot were being written at once.
    snapshot_writes_overlap,
    /// A snapshot write hit a full disk.
    snapshot_no_room,
    /// A snapshot had no room in the budget that it shares with the log.
    snapshot_over_quota,
    /// A snapshot grew although the log and snapshots exceeded their budget. See
    /// `log/disk_share.rs`.
    disk_over_budget,
    /// A snapshot exceeded the budget because the log had used its share. See `log/disk_share.rs`.
    snapshot_beyond_budget,
    /// An offer of a superseded snapshot was withdrawn for lack of disk space.
    old_offers_withdrawn,
    /// Snapshot writes used the higher rate limit.
    snapshots_in_a_hurry,
    /// A snapshot was abandoned because the disk failed.
    snapshot_write_failed,
    /// The writer of a snapshot aborted it.
    snapshot_abandoned,
    /// The snapshot store failed because changes to its directory could not be made durable.
    snapshot_store_latched,
    /// A file of a snapshot could not be removed.
    snapshot_not_removed,
    /// An old snapshot was kept because a reader had pinned it.
    snapshot_pinned,
    /// A damaged snapshot was discarded.
    snapshot_discarded,
    /// A local snapshot superseded one that was being received.
    snapshot_offer_overtaken,
    /// A different snapshot was offered while one was being received.
    snapshot_offer_replaced,
    /// A snapshot download resumed where an earlier one had ended.
    snapshot_reception_resumed,
    /// Chunks of an earlier download were found intact.
    snapshot_chunks_found,
    /// An unfinished download had no chunk file.
    snapshot_offer_without_chunks,
    /// A download resumed while writes of an earlier one were in flight or had failed.
    snapshot_writes_left,
    /// A received chunk did not match the manifest.
    snapshot_chunk_refused,
    /// A chunk was received twice.
    snapshot_chunk_again,
    /// A chunk extended beyond the end of its file.
    snapshot_chunk_short,
    /// A chunk read from disk did not match the manifest.
    snapshot_chunk_damaged,
    /// A chunk could not be read.
    snapshot_read_failed,
    /// The snapshot store was opened with files left over from a crash.
    snapshot_leftover_removed,
    /// The snapshot store was opened with an unfinished download.
    snapshot_unfinished_kept,
    /// Log reads were queued behind other reads.
    log_reads_queued as "cold_reads_queued",
    /// A log read waited for reads at earlier positions.
    log_read_waits_for_sweep as "cold_read_waits_for_sweep",
    /// A log reader's cursor was evicted to make room for the cursor of another reader.
    log_cursor_dropped as "cold_cursor_dropped",
    /// Entries were trimmed from the log before they could be read.
    log_read_gone as "cold_read_gone",
    log_read_met_end as "cold_read_met_end",
    log_cursor_trimmed as "cold_cursor_trimmed",
    log_read_too_early as "cold_read_too_early",
    log_read_moved as "cold_read_moved",
    /// A log read for a state machine failed, but a snapshot had already advanced the machine past
    /// it.
    log_read_outdated as "cold_read_outdated",
    snapshot_offer_withdrawn,
    /// A log read found damaged data.
    log_read_damaged as "cold_read_damaged",
    /// A transfer started by the leader balancer failed.
    spread_failed,
    /// A node tried to coordinate the balancer, and reached no majority.
    balancer_without_majority,
    /// The balancer moved nothing, because too many nodes were unreachable.
    balancer_stopped,
    /// A leader ignored an order of the balancer that no longer applied.
    balancer_order_outdated,
    /// A core stopped moving leadership to a node that keeps failing.
    back_off_began,
    /// A quiescent leader was woken because its back-off from a replica of higher priority ended.
    back_off_woke_leader,
    /// A shard's entries were evicted because it was quiescent.
    entries_left_asleep,
    /// A shard that an earlier start had marked as damaged was found intact.
    replay_mark_forgiven,
    /// A state machine rejected its snapshot at startup.
    snapshot_refused_at_start,
    /// A restore was retried after a state machine had rejected a snapshot.
    snapshot_offered_again,
    snapshot_unreadable_when_restored,
    /// Trimming a log segment had to wait until the records that replace its contents were durable.
    trim_waits,
    /// A shard was asked for a snapshot because it pins the oldest segment.
    compaction_asks_snapshot,
    /// Compaction could not empty the oldest segment at the current level of disk pressure.
    compaction_blocked,
    /// Live records of the oldest segment were rewritten.
    compaction_rewrites,
    /// Much of the oldest segment was rewritten because the disk was filling up.
    compaction_rewrites_much,
    /// Compaction used up its budget for rewriting old records, and paused.
    rewriting_paused,
    /// Live records of the oldest segment were not rewritten because too much had been rewritten
    /// already.
    rewriting_too_dear,
    /// The log had no room for the records that compaction tried to rewrite.
    rewriting_refused,
    /// A snapshot download finished after the replica had already caught up from the log.
    snapshot_pulled_in_vain,
    /// A snapshot offer arrived while the shard was still processing an earlier offer.
    offer_while_busy,
    /// A snapshot offer was queued because too many other shards were installing snapshots.
    offer_waits,
    /// Memory was over budget, but the oldest cached entries could not be evicted because they were
    /// not durable yet.
    eviction_waits,
    /// The oldest cached entries were in use, so newer entries of another shard were evicted.
    eviction_skips,
    /// Recovery found a gap in a shard's entries that rewritten entries filled.
    replay_hole_filled,
    /// Recovery moved the start of a shard's log up to a snapshot that the log had no record of.
    replay_base_from_snapshot,
    /// A restart dropped a log that a snapshot contradicts or is ahead of.
    replay_reset_by_snapshot,
    /// A shard could not be started from its records in the log.
    replay_shard_unusable,
    /// A segment's summary could not be parsed, so its records were read.
    summary_refused,
    /// A sealed segment got no summary because it would not fit.
    summary_too_large,
    /// A proposal was held until a leadership transfer had ended.
    proposal_held,
    /// Queries whose leadership check had failed were held until a leadership transfer had ended.
    queries_held,
    /// More proposals arrived during a leadership transfer than can be held.
    held_full,
    /// A draining core could not transfer all its leaderships.
    drain_kept,
}
