//! Coverage probes: counters of rare states in this crate.

coracle_wal::declare_probes! {
    /// A timer to be fired had been cancelled or had already fired.
    timer_gone,
    /// A timer to be fired was not due yet.
    timer_not_due,
    /// A timer was refused because of a limit.
    timer_refused,
    /// An entry was not in the format of the timers layer.
    timer_entry_malformed,
    /// A request named an unknown session.
    session_unknown,
    /// A request arrived that its client had already acknowledged.
    session_request_acknowledged,
    /// A request had been applied, but its reply was too large to be kept.
    session_reply_gone,
    /// A request was too far ahead of its client's first unacknowledged request.
    session_window_full,
    /// A session reached its limit of cached reply bytes.
    session_replies_full,
    /// A session was evicted to make room for a new one.
    session_evicted,
    /// A snapshot contained sessions with replies.
    session_replies_in_snapshot,
    /// An entry was not in the format of the sessions layer.
    session_entry_malformed,
}
