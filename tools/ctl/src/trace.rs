//! `trace`: records a timeline of all cores in the Trace Event format, for viewing in Perfetto.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufWriter, Write};
use std::path::PathBuf;
use std::time::Duration;

use coracle::NodeId;
use coracle::admin::protocol::{Answer, Request, SpanInfo};
use serde_json::{Value, json};

use super::session::{Listing, Session};
use super::show::count_of;
use super::stdio::Output;
use super::{CtlError, Done};

/// The arguments of `trace`.
#[derive(Debug, clap::Args)]
pub struct TraceArgs {
    /// The JSON file to write, or - for standard output.
    pub(super) file: PathBuf,
    /// Recording duration.
    #[arg(long, default_value_t = 1, value_name = "S", value_parser = clap::value_parser!(u64).range(1..=300))]
    seconds: u64,
    /// Omit spans shorter than this.
    #[arg(long, default_value_t = 0, value_name = "US")]
    min_us: u64,
}

pub(super) fn run(session: &mut Session, args: &TraceArgs) -> Result<Done, CtlError> {
    let (output, cluster) = (Output::text(&args.file)?, session.poll_in_time(Listing::Nothing)?);
    let request = Request::Trace { ms: args.seconds * 1000, min_us: args.min_us };
    let (mut nodes, mut notes) = (BTreeMap::new(), String::new());
    let wait = Duration::from_secs(args.seconds + 20);
    for (id, answer) in Session::call_all(&cluster, |id| session.call(id, request.clone(), wait)) {
        let Ok(Answer::Trace { spans, dropped }) = answer else {
            notes += &format!("\nnode {id} is missing: {}", answer.err().unwrap_or_default());
            continue;
        };
        if dropped > 0 {
            notes += &format!(
                "\nnode {id} dropped its last {dropped} spans because its buffer was full; use \
                 --min-us to record only slow spans"
            );
        }
        nodes.insert(id, spans);
    }
    if nodes.is_empty() {
        return Err(CtlError::Refused(format!("nothing was recorded{notes}")));
    }
    write(&nodes, BufWriter::new(output.file())).map_err(|error| output.failed(error))?;
    let spans = nodes.values().map(Vec::len).sum();
    let text = format!(
        "wrote {} to {}; open it in Perfetto{notes}",
        count_of(spans, "span"),
        output.name().display()
    );
    output.finish()?;
    Ok(Done::new(text, json!({"spans": spans})))
}

/// Writes the trace with one process per core. Spans overlap, so they are written as asynchronous
/// events, which viewers group by name.
fn write(nodes: &BTreeMap<NodeId, Vec<SpanInfo>>, mut out: impl Write) -> io::Result<()> {
    let spans =
        || nodes.iter().flat_map(|(node, spans)| spans.iter().map(move |span| (node, span)));
    let origin = spans().map(|(_, span)| span.unix_us).min().unwrap_or(0);
    let cores = BTreeSet::from_iter(spans().map(|(node, span)| (node, span.core)));
    let pids = BTreeMap::from_iter(cores.into_iter().zip(1..));
    let names = pids.iter().map(|((node, core), pid)| {
        json!({"ph": "M", "name": "process_name", "pid": pid, "args": {"name": format!("node {node} core {core}")}})
    });
    let events = spans().zip(1_u64..).flat_map(|((node, span), id)| {
        let (pid, began) = (pids[&(node, span.core)], span.unix_us - origin);
        let args = Value::from_iter(span.shard.map(|shard| ("shard", shard)));
        [("b", began), ("e", began.saturating_add(span.us))].map(|(phase, us)| {
            // With a plain `id`, Perfetto would put the spans of all cores on one track.
            json!({
                "ph": phase, "cat": "coracle", "name": span.name, "ts": us, "args": args,
                "pid": pid, "tid": pid, "id2": {"local": format!("{id:#x}")},
            })
        })
    });
    write!(out, r#"{{"otherData":{{"began_unix_us":{origin}}},"traceEvents":["#)?;
    for (place, event) in names.chain(events).enumerate() {
        write!(out, "{}\n{event}", if place == 0 { "" } else { "," })?;
    }
    out.write_all(b"]}\n")?;
    out.flush()
}
