//! Decodes the errors whose released form has only a message.

use coracle::admin::protocol::Failure;

use crate::CtlError;

/// Returns true if the node does not know the request. Nodes report this with the same kind of
/// failure as any other invalid request.
pub(crate) fn is_unknown_request(failure: &Failure) -> bool {
    failure.message.starts_with("this is no request of the admin protocol: unknown")
}

/// Returns the message of `error` without the advice that follows the cause.
pub(crate) fn without_advice(error: &CtlError) -> String {
    let message = error.to_string();
    message.split_once("; ").map_or(&*message, |(cause, _)| cause).to_owned()
}
