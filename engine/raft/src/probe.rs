//! Coverage probes: counters of rare states in this crate.

coracle_wal::declare_probes! {
    /// A leader left out its periodic heartbeats, because its followers had answered appends.
    heartbeats_skipped,
    /// A leader sent no heartbeat to a follower, because the last one was probably still queued.
    heartbeat_held,
    /// A follower stopped waiting for its leader, because the leader asked for a pre-vote.
    leader_asked_for_pre_vote,
    /// An election was due, but waited because cores were late.
    election_excused,
    /// A leader without recent replies from a majority went on, because cores were late.
    quorum_excused,
    /// A leader contacted a freed replica.
    freed_replica_returned,
    /// A leader contacted a freed replica whose files were not deleted yet.
    freed_replica_added_early,
    /// A replica needed a read index but knew no leader.
    question_without_leader,
    /// A read index request was abandoned because the leader or the term changed.
    question_lost,
    /// A read index reply was a duplicate, or answered an abandoned request.
    answer_outdated,
    /// A leader quiesced without a member that had long been silent.
    asleep_without_absent,
    /// A follower refused to quiesce, for example because its log was not fully committed and
    /// durable.
    quiesce_refused,
    /// A follower woke because its leader's node was suspected.
    follower_woken_by_suspicion,
    /// A reconfiguration was requested before the leader had committed an entry in its term.
    reconfigured_too_early,
    /// A reconfiguration was requested while another was uncommitted.
    reconfigured_while_under_way,
    /// A reconfiguration was requested during a leadership transfer.
    reconfigured_during_transfer,
    /// A reconfiguration waited for heartbeat replies from its new quorum.
    quorum_probed,
    /// A leader rolled back a reconfiguration whose new quorum had stopped responding.
    change_rolled_back,
    /// A configuration entry was truncated.
    configuration_undone,
    /// A snapshot's configuration differed from the log's.
    configuration_from_snapshot,
    /// A leader left a joint configuration automatically.
    joint_left_by_leader,
    /// A leader stepped down because it was no longer a voter.
    removed_leader_stepped_down,
    /// A removed leader asked another voter to take over.
    removed_leader_handed_over,
    /// A leader notified a node of its removal.
    removed_node_told,
    /// A request from a node that was not a known member was answered.
    stranger_answered,
    /// A candidate timed out without a majority.
    vote_split,
    /// A pre-candidate timed out without a majority.
    pre_vote_unanswered,
    /// A pre-vote was refused because two replicas campaigned at once and this one won the
    /// tie-break.
    pre_vote_asked_at_once,
    /// A pre-vote was lost through rejections.
    pre_vote_lost,
    /// A vote was refused because the candidate's log was behind.
    vote_log_behind,
    /// A candidate repeated its request for a vote that it had already been granted.
    vote_repeated,
    /// An election was lost through rejections.
    vote_lost,
    /// The target of a leadership transfer requested votes before its own vote was durable.
    vote_asked_at_once,
    /// A candidate repeated its vote request while the reply to the first request was pending.
    vote_under_way,
    /// A vote was ignored because it was for an earlier candidacy in the same term.
    vote_for_earlier_candidacy,
    /// Other voters formed a majority before the candidate's own vote was durable.
    own_vote_awaited,
    /// A vote request or reply advanced the commit index.
    commit_learned_of_vote,
    /// A candidate or pre-candidate discovered a leader in its term.
    candidate_found_leader,
    /// A leader had no contact with a majority for an election timeout.
    check_quorum_failed,
    /// The term changed while entries were not durable yet.
    term_change_in_flight,
    /// A follower's log was truncated while part of it was not durable.
    log_truncated_in_flight,
    /// A log was truncated more than once.
    log_truncated_again,
    /// A conflict truncated the log in the middle of an `EntryRun`.
    run_truncated,
    /// A follower already had the first entries of an `EntryRun` that it received.
    run_partly_known,
    /// An `EntryRun` was split to fit the size limit of a message or of a group of log records.
    run_split_by_limit,
    /// The first entries of an `EntryRun` were evicted, and the rest stayed in memory.
    run_partly_evicted,
    /// A leader sent its commit index to a follower in a message of its own.
    commit_announced,
    /// A follower's log was truncated below its first entry in memory.
    evicted_entries_cut as "cold_entries_cut",
    /// A follower was probed at an index whose entries had been evicted.
    probe_without_entries,
    /// Entries that had been read from disk were sent.
    evicted_entries_sent as "cold_entries_sent",
    /// Entries read from disk for a follower arrived after the leader had stopped waiting for them.
    fetched_too_late,
    /// Some or all of the entries read from disk for a follower were not sent.
    fetched_in_vain,
    /// Entries for a follower could not be read from disk.
    fetch_failed,
    /// A follower installed the offered snapshot, but the log had been compacted beyond it.
    snapshot_outrun,
    /// A follower that needs a snapshot acknowledged an index in the compacted part of the leader's
    /// log.
    snapshot_ack_below_base,
    /// A follower that needs a snapshot had to wait for a newer one to be taken.
    snapshot_offer_held,
    /// A silent follower stopped pinning the snapshot that it was offered.
    snapshot_unpinned,
    /// A follower was offered a snapshot that it did not need.
    snapshot_not_needed,
    /// A snapshot was already obsolete when it was installed.
    snapshot_installed_late,
    /// A snapshot was installed and the log was kept.
    snapshot_kept_log,
    /// A snapshot replaced a log.
    snapshot_replaced_log,
    /// A snapshot replaced a log that had a conflicting entry at the snapshot's index.
    snapshot_replaced_conflict,
    /// A replica without data discovered a leader before it had determined whether the cluster is
    /// new.
    blank_found_leader,
    /// A damaged replica discovered a leader.
    damaged_found_leader,
    /// A replica could not read the next entry to apply.
    damaged_while_running,
    /// A leader stopped sending entries to a suspended follower whose log had its share of the disk.
    full_follower_paused,
    /// A damaged replica ignored its leader until its applied state was in a snapshot.
    damaged_without_snapshot,
    /// A follower was offered a snapshot before it had durably stored the leader's term.
    offer_before_term_durable,
    /// A new member abstained in a term in which it may have voted before.
    blank_gives_up_vote,
    /// A replica that may not vote ignored an election message.
    vote_withheld,
    /// A leader noticed that a follower has lost its data.
    returning_noticed,
    /// A follower that had lost its data rejected an append at an index that it had acknowledged
    /// earlier.
    returning_lost_acknowledged,
    /// A heartbeat to a follower without data named a commit index beyond its log.
    commit_of_lost_log,
    /// A leader appended a readmission entry, which lets a follower that lost its data vote again.
    readmission_appended,
    /// A leader appended a second readmission entry because the follower had not noticed the first.
    readmission_repeated,
    /// A replica that had lost its data was readmitted and may vote again.
    readmitted,
    /// Entries were reported durable after some of them had been overwritten, so only the others
    /// were marked durable.
    stale_durable_ignored,
    /// A durability report named entries that were no longer in the log.
    durable_beyond_log,
    /// An append ended before the end of the log, and nothing was truncated.
    append_kept_suffix,
    /// A follower that rejected an append skipped its entries of later terms when it computed the
    /// conflict hint.
    hint_jumped_term,
    /// After a rejected append, a leader skipped its own entries whose term was above that of the
    /// follower's conflict hint.
    leader_jumped_term,
    /// An acknowledgement waited only for the term to become durable.
    ack_waited_for_term,
    /// A rejection matched no append in flight.
    reject_ignored,
    /// A follower rejected an append at an index that it had acknowledged earlier.
    reject_of_acknowledged,
    /// A follower's replication state went from `Replicate` back to `Probe`.
    back_to_probe,
    /// An unanswered probe was resent.
    probe_repeated,
    /// A leader asked a silent follower for its log position.
    quiet_follower_asked,
    /// The appends in flight to a follower reached their byte limit.
    window_full_bytes,
    /// A majority had stored an entry of an earlier term, which is not enough to commit the entry.
    commit_waited_for_own_term,
    /// An entry became durable on a majority of followers before the leader.
    leader_durable_last,
    /// A read waited for the first commit of the term.
    read_waited_for_commit,
    /// A read waited for the next heartbeat round because a round was already in progress.
    read_waited_for_round,
    /// A read was refused because too many were pending.
    reads_full,
    /// Pending reads failed because the leader lost leadership.
    reads_lost,
    /// A leader continued to send entries once a connection had room again.
    link_room_used,
    /// A follower was offered a snapshot although the log had the entries that it lacked.
    snapshot_preferred,
    /// A leadership transfer was requested while another was in progress.
    transfer_second,
    /// The target of a leadership transfer was asked again to campaign.
    transfer_told_again,
    /// A leadership transfer timed out.
    transfer_given_up,
    /// Leadership was lost during a transfer, but not to the chosen replica.
    transfer_lost,
    /// A replica ignored a request to campaign from a node that was not its leader.
    timeout_now_ignored,
    /// A proposal reached a leader during a leadership transfer.
    proposal_during_transfer,
    /// A read needed a heartbeat round although leases were enabled.
    read_without_lease,
    /// More heartbeat rounds were in flight than a leader tracks.
    lease_rounds_full,
    /// A voter withheld its vote because a recent leader might hold a lease, or because it had just
    /// started.
    vote_withheld_for_lease,
    /// A leader transferred leadership to a replica of higher priority.
    priority_handed_over,
}
