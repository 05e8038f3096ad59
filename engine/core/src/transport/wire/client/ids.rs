//! The requests that travel as a Describe message, and differ only in its id.
//!
//! The high bits of such an id name the request, and the low bits hold its number. A node repeats the
//! whole id in its response.

use bytes::Bytes;
use coracle_base::CoreId;

use super::{Request, Response};

/// The bits of an id that hold the number of its request.
const NUMBER: u64 = (1 << 55) - 1;

const EXTENDED: u64 = 1 << 63;
const HEALTH_REPORTS: u64 = 1 << 62;
/// Set with [`HEALTH_REPORTS`] if the reports of the other nodes are wanted too.
const OF_OTHERS: u64 = 1 << 61;
const CAN_VERIFY: u64 = EXTENDED | 1 << 60;
const REPORT_PROGRESS: u64 = EXTENDED | 1 << 59;
/// It has a core in its lowest 16 bits, and no number.
const RELAY: u64 = EXTENDED | 1 << 58;
/// It has no number.
const BACKUP: u64 = EXTENDED | 1 << 57;
const APPLICATION: u64 = EXTENDED | 1 << 56;
const HAS_GATES: u64 = EXTENDED | 1 << 55;

/// The id of a [`Response::Progress`], which answers no request.
const PROGRESS: u64 = u64::MAX;

/// The first bytes of the answers to these requests.
mod tag {
    pub(super) const NO: u8 = 0;
    pub(super) const IS_UPGRADED: u8 = 1;
    pub(super) const CAN_VERIFY: u8 = 2;
    pub(super) const REPORTS_PROGRESS: u8 = 3;
    pub(super) const SERVES_BACKUPS: u8 = 4;
    pub(super) const APPLICATION: u8 = 5;
    pub(super) const HAS_GATES: u8 = 6;
}

/// A question that clients of Coracle 0.4 ask before they use a feature. Every cluster has them all.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Probe {
    /// Asks about batches, the catalog and ordered session entries.
    IsUpgraded,
    /// Asks about [`Request::Verify`].
    CanVerify,
}

impl Probe {
    /// Returns the response that confirms the feature.
    #[must_use]
    pub fn response(self) -> Response {
        Response::Answer(Bytes::from_static(match self {
            Self::IsUpgraded => &[tag::IS_UPGRADED],
            Self::CanVerify => &[tag::CAN_VERIFY],
        }))
    }
}

/// Returns the id of `request` if it has this `number` on its connection.
pub(super) fn id_of(request: &Request, number: u64) -> u64 {
    match request {
        Request::Describe => 0,
        Request::Backup => BACKUP,
        Request::Relay(core) => RELAY | u64::from(core.0),
        Request::Application => APPLICATION | number,
        Request::HasGates => HAS_GATES | number,
        Request::ReportProgress => REPORT_PROGRESS | number,
        Request::Probe(Probe::IsUpgraded) => EXTENDED | number,
        Request::Probe(Probe::CanVerify) => CAN_VERIFY | number,
        Request::HealthReports { relay: false } => HEALTH_REPORTS | number,
        Request::HealthReports { relay: true } => HEALTH_REPORTS | OF_OTHERS | number,
        _ => number,
    }
}

/// Returns the number of the request that has this `id`.
pub(super) fn number_in(id: u64) -> u64 {
    id & NUMBER
}

/// Returns the request that a Describe message with this `id` stands for.
pub(super) fn request_in(id: u64) -> Request {
    let has = |bits: u64| id & bits == bits;
    match id {
        0 => Request::Describe,
        BACKUP => Request::Backup,
        _ if id >> 16 == RELAY >> 16 => Request::Relay(CoreId(id as u16)),
        _ if id >> 56 == APPLICATION >> 56 => Request::Application,
        _ if id >> 55 == HAS_GATES >> 55 => Request::HasGates,
        _ if has(CAN_VERIFY) => Request::Probe(Probe::CanVerify),
        _ if has(REPORT_PROGRESS) => Request::ReportProgress,
        _ if has(EXTENDED) => Request::Probe(Probe::IsUpgraded),
        _ if has(HEALTH_REPORTS) => Request::HealthReports { relay: has(OF_OTHERS) },
        _ => Request::Layers,
    }
}

/// Returns the id of the message for `response`, which answers the request with this `id`.
pub(super) fn id_of_response(response: &Response, id: u64) -> u64 {
    match response {
        Response::Progress => PROGRESS,
        Response::ServesBackups => 0,
        Response::Application(_) => APPLICATION | id,
        Response::HasGates(_) => HAS_GATES | id,
        Response::ReportsProgress => REPORT_PROGRESS | id,
        _ => id,
    }
}

/// Returns the bytes that begin the Answer message for `response`.
pub(super) fn tag_of(response: &Response) -> &'static [u8] {
    match response {
        Response::ServesBackups => &[tag::SERVES_BACKUPS],
        Response::Application(_) => &[tag::APPLICATION],
        Response::HasGates(true) => &[tag::HAS_GATES],
        Response::HasGates(false) => &[tag::NO],
        Response::ReportsProgress => &[tag::REPORTS_PROGRESS],
        _ => &[],
    }
}

/// Returns the response that an Answer message with this `id` stands for.
pub(super) fn response_in(id: u64, answer: Bytes) -> Response {
    match (request_in(id), &answer[..]) {
        (_, []) if id == PROGRESS => Response::Progress,
        (Request::Describe, [tag::SERVES_BACKUPS]) => Response::ServesBackups,
        (Request::Application, [tag::APPLICATION, ..]) => Response::Application(answer.slice(1..)),
        (Request::HasGates, [tag::HAS_GATES]) => Response::HasGates(true),
        (Request::HasGates, [tag::NO]) => Response::HasGates(false),
        (Request::ReportProgress, [tag::REPORTS_PROGRESS]) => Response::ReportsProgress,
        _ => Response::Answer(answer),
    }
}
