//! `coraclectl write` and `query`: call a typed machine in JSON.

use std::io::{self, Read as _};

use bytes::Bytes;
use coracle::internals::untyped::RequestShapes;
use coracle::{Error, Shard};
use coracle_codec::format::Shape;
use coracle_codec::format::foreign::{self, AnyValue, Converted};
use coracle_shard::machine::versions::schema::Encoding;
use serde_json::json;

use super::Contents;
use super::json::{line, of_any};
use crate::show::escape;
use crate::{CtlError, Done};

/// The exit codes of a request that the machine has refused, and of a write that may have been applied.
const REFUSED: u8 = 3;
const MAY_BE_APPLIED: u8 = 4;

/// Maximum size of the JSON on standard input. It takes several times the space of a stored command of 1 MiB.
const INPUT_BYTES_MAX: u64 = 8 << 20;

#[derive(Debug, clap::Args)]
pub(crate) struct WriteArgs {
    /// The shard, by number or name.
    #[arg(value_name = "SHARD")]
    pub(super) shard: u32,
    /// The command in JSON, or - to read it from standard input.
    #[arg(allow_negative_numbers = true)]
    command: String,
    /// A request id, which makes the command safe to repeat.
    #[arg(long)]
    id: Option<String>,
}

#[derive(Debug, clap::Args)]
pub(crate) struct QueryArgs {
    /// The shard, by number or name.
    #[arg(value_name = "SHARD")]
    pub(super) shard: u32,
    /// The query in JSON, or - to read it from standard input.
    #[arg(allow_negative_numbers = true, default_value = "null")]
    query: String,
}

impl Contents<'_> {
    pub(super) fn write(&self, args: &WriteArgs) -> Result<(Done, u8), CtlError> {
        let (shard, shapes) = self.typed()?;
        let command = self.convert(&args.command, &shapes.command())?;
        self.report(shapes.write(&shard, args.id.as_ref().map(String::as_bytes), command).wait())
    }

    pub(super) fn query(&self, args: &QueryArgs) -> Result<(Done, u8), CtlError> {
        let (shard, shapes) = self.typed()?;
        self.report(shapes.read(&shard, self.convert(&args.query, &shapes.query())?).wait())
    }

    fn typed(&self) -> Result<(Shard<Bytes>, RequestShapes), CtlError> {
        let shard = self.client.shard::<Bytes>(self.shard).wait().map_err(|it| self.fail(it))?;
        // Any other machine would take the request for the shapes as one of its own.
        if self.timers(u64::MAX)?.encoding != Encoding::Typed {
            return Err(self.fail("it does not run a typed machine, so it takes no JSON"));
        }
        let shapes = futures_executor::block_on(RequestShapes::of(&shard));
        Ok((shard, shapes.map_err(|it| self.fail(it))?))
    }

    fn convert(&self, argument: &str, shape: &Shape) -> Result<Converted, CtlError> {
        let json = if argument == "-" {
            read_input().map_err(|it| self.fail(it))?
        } else {
            argument.into()
        };
        foreign::from_json(&json, shape).map_err(|reason| {
            self.fail(format!(
                "{reason}; a string needs double quotes within those of the shell: '\"text\"'"
            ))
        })
    }

    fn report(&self, result: Result<AnyValue, Error<AnyValue>>) -> Result<(Done, u8), CtlError> {
        let (text, json, code) = match result {
            Ok(reply) => {
                let reply =
                    of_any(&reply).map_err(|it| self.fail(format!("it has run, but {it}")))?;
                (line(&reply), json!({"reply": reply}), 0)
            }
            Err(Error::Refused(error)) => {
                let error = of_any(&error).unwrap_or_default();
                let text = format!("refused: {}", line(&error));
                (text, json!({"outcome": "refused", "error": error}), REFUSED)
            }
            Err(Error::Unknown(cause)) => {
                let text =
                    format!("{}; repeat it only with the same --id", escape(&cause.to_string()));
                (text, json!({"outcome": "unknown", "message": cause.to_string()}), MAY_BE_APPLIED)
            }
            Err(Error::ReplyLost(cause)) => {
                let json = json!({"outcome": "reply_lost", "message": cause.to_string()});
                (escape(&cause.to_string()), json, MAY_BE_APPLIED)
            }
            Err(Error::NotApplied(cause)) => return Err(self.fail(cause)),
            Err(other) => return Err(self.fail(other)),
        };
        Ok((Done { text: text + "\n", json }, code))
    }
}

fn read_input() -> Result<Vec<u8>, String> {
    let mut json = Vec::new();
    let read = io::stdin().take(INPUT_BYTES_MAX + 1).read_to_end(&mut json);
    match read.map_err(|error| format!("cannot read standard input: {error}"))? as u64 {
        ..=INPUT_BYTES_MAX => Ok(json),
        _ => Err(format!("standard input has more than {} MiB", INPUT_BYTES_MAX >> 20)),
    }
}
