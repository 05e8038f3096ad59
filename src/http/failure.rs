//! [`Failure`]: the status and the body that say what became of a request.

use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use coracle_codec::format;
use coracle_codec::format::foreign::{self, AnyValue};
use serde::Serialize;
use serde_json::value::RawValue;

use crate::client::ClientError;
use crate::handle::Error;

pub(super) const JSON: HeaderValue = HeaderValue::from_static("application/json");

/// A request without a reply.
#[derive(Clone, Debug, Serialize)]
pub(super) struct Failure {
    status: u16,
    outcome: Outcome,
    message: String,
    /// The machine's own error.
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<Box<RawValue>>,
    /// The number of the event at which a reader can start instead.
    #[serde(skip_serializing_if = "Option::is_none")]
    start: Option<u64>,
    /// Whether the handle belongs to a deleted shard, whose name may have passed to a new one.
    #[serde(skip)]
    pub(super) is_deleted: bool,
}

#[derive(Clone, Copy, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
enum Outcome {
    Refused,
    NotApplied,
    Unknown,
    ReplyLost,
    Gone,
    RolledBack,
    UnreadableEvent,
}

/// Returns the JSON of a reply, an error or an event.
pub(super) fn to_json(value: &impl Serialize) -> Result<Box<RawValue>, String> {
    let value: AnyValue = format::decode_event(&foreign::encode_text(value)?)?;
    serde_json::value::to_raw_value(&value.json()).map_err(|error| error.to_string())
}

impl Failure {
    fn new(status: StatusCode, outcome: Outcome, message: String) -> Self {
        Self {
            status: status.as_u16(),
            outcome,
            message,
            error: None,
            start: None,
            is_deleted: false,
        }
    }

    pub(super) fn not_applied(status: StatusCode, message: impl Into<String>) -> Self {
        Self::new(status, Outcome::NotApplied, message.into())
    }

    pub(super) fn bad_request(message: impl Into<String>) -> Self {
        Self::not_applied(StatusCode::BAD_REQUEST, message)
    }

    pub(super) fn reply_lost(reason: &str) -> Self {
        ClientError::UnreadableReply(reason.to_owned()).into()
    }

    pub(super) fn unreadable_event(number: u64, reason: &str) -> Self {
        let message = format!("event {number} cannot be read; upgrade this server: {reason}");
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, Outcome::UnreadableEvent, message)
    }

    pub(super) fn of<E: Serialize>(error: Error<E>) -> Self {
        match error {
            Error::Refused(error) => Self::refused(to_json(&error).ok()),
            Error::NotApplied(cause) | Error::Unknown(cause) | Error::ReplyLost(cause) => {
                cause.into()
            }
            Error::Gone { first } => {
                let message = "the feed no longer has those events".to_owned();
                Self { start: Some(first), ..Self::new(StatusCode::GONE, Outcome::Gone, message) }
            }
            Error::RolledBack { from } => {
                let message =
                    "the shard was restored or replaced: discard the events from `start` on"
                        .to_owned();
                Self {
                    start: Some(from),
                    ..Self::new(StatusCode::GONE, Outcome::RolledBack, message)
                }
            }
            Error::UnreadableEvent { number, reason } => Self::unreadable_event(number, &reason),
        }
    }

    pub(super) fn refused(error: Option<Box<RawValue>>) -> Self {
        let message = "the machine has refused the request".to_owned();
        Self { error, ..Self::new(StatusCode::UNPROCESSABLE_ENTITY, Outcome::Refused, message) }
    }

    /// Returns the size of the machine's own error.
    pub(super) fn error_bytes(&self) -> usize {
        self.error.as_ref().map_or(0, |error| error.get().len())
    }

    /// Names the item of a batch that has kept all of it from being applied.
    pub(super) fn in_item(self, at: usize) -> Self {
        Self { message: format!("item {at}: {}", self.message), ..self }
    }

    /// Returns true if nothing was done, and the same request may succeed later.
    pub(super) fn is_retryable(&self) -> bool {
        self.status == StatusCode::SERVICE_UNAVAILABLE
    }

    pub(super) fn json(&self) -> String {
        serde_json::to_string(self).expect("it has only strings, numbers and JSON")
    }
}

impl From<ClientError> for Failure {
    fn from(cause: ClientError) -> Self {
        let (status, outcome) = match Error::<()>::from(cause.clone()) {
            Error::Unknown(_) => (StatusCode::GATEWAY_TIMEOUT, Outcome::Unknown),
            Error::ReplyLost(_) => (StatusCode::BAD_GATEWAY, Outcome::ReplyLost),
            _ => (status_if_not_applied(&cause), Outcome::NotApplied),
        };
        let is_deleted = matches!(cause, ClientError::Deleted(_));
        Self { is_deleted, ..Self::new(status, outcome, cause.to_string()) }
    }
}

fn status_if_not_applied(cause: &ClientError) -> StatusCode {
    // The router's own types have read the request, so the leader runs another release.
    let awaits_release = cause.refusal().is_some() || matches!(cause, ClientError::Undecodable(_));
    match cause {
        ClientError::NoSuchShard(_) | ClientError::Deleted(_) => StatusCode::NOT_FOUND,
        ClientError::IdInUse => StatusCode::CONFLICT,
        ClientError::TooLarge { .. } => StatusCode::PAYLOAD_TOO_LARGE,
        _ if cause.is_retryable() || awaits_release => StatusCode::SERVICE_UNAVAILABLE,
        ClientError::InvalidId(_) | ClientError::InvalidShard(_) | ClientError::Unencodable(_) => {
            StatusCode::BAD_REQUEST
        }
        _ => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        let status = StatusCode::from_u16(self.status).expect("it was made from a status");
        let mut response = (status, [(header::CONTENT_TYPE, JSON)], self.json()).into_response();
        if self.is_retryable() {
            response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
        }
        response
    }
}
