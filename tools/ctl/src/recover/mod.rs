//! `coraclectl recover`: rebuilds a cluster that has permanently lost its majority, from the disks
//! of the surviving nodes.
//!
//! ```text
//! a survey of each survivor -> plan: the newest replica of each shard -> shown, confirmed
//!    -> a new data directory beside the old one -> both change places in one step
//! ```
//!
//! One run writes the directory of one node.
//!
//! | the other survivors are given as | members of the new cluster | the node gets |
//! |---|---|---|
//! | data directories | this node alone | the newest replica of every shard |
//! | surveys | all survivors, which each run the command | its replicas of healthy shards, unchanged, and the other shards whose newest replica it has |
//!
//! A recovered shard has a single voter, and begins a new history. The catalog is always written anew.
//! The new cluster has a new identity, so it rejects the old cluster's clients with their sessions, the
//! lost nodes if they come back, and the survivors that have not run the command yet.

mod place;
mod plan;
mod report;
mod survey;
mod write;

use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader, IsTerminal as _, Read as _, Write};
use std::path::{Path, PathBuf};

use coracle::internals::stored_node::StoredNode;
use coracle::{NodeId, ShardId};
use place::Places;
use plan::{Plan, ShardPlan};
use serde_json::{Value, json};
use survey::{Cluster, Contents, Survey, Survivor};

use super::CtlError;
use super::show::shard_list;
use super::stdio::directory;

/// Maximum size of a survey. A shard takes less than 1 KiB, besides its parameters.
const SURVEY_BYTES_MAX: u64 = 1 << 30;

/// The arguments of `recover`.
#[derive(Debug, clap::Args)]
pub struct RecoverArgs {
    /// Data directory of the surviving node, which must be stopped.
    #[arg(value_name = "DIR", value_parser = directory())]
    pub dir: PathBuf,
    /// Copies of the data directories of other survivors; read-only. DIR takes over their shards.
    #[arg(value_name = "COPY", value_parser = directory())]
    pub copies: Vec<PathBuf>,
    /// Write the new data directory here and leave the old one in place: to clone a cluster, or if
    /// DIR is a mount point.
    #[arg(long, value_name = "NEW_DIR", value_parser = directory())]
    pub to: Option<PathBuf>,
    /// Continue even if some shards are lost entirely; they start empty.
    #[arg(long)]
    pub empty_shards: bool,
    /// Do not ask for confirmation.
    #[arg(long)]
    pub yes: bool,
}

/// The flags for which [`RecoverArgs`] cannot gain fields.
#[derive(Debug, Default, clap::Args)]
pub(crate) struct MoreArgs {
    /// Only print a survey of DIR, for --with.
    #[arg(long, conflicts_with_all = ["copies", "to", "with", "name", "yes"])]
    describe: bool,
    /// Keep all survivors as members, and leave healthy shards alone. Pass the surveys of all
    /// survivors, and run the same command on each of them.
    #[arg(long, value_name = "SURVEY", num_args = 1.., conflicts_with = "copies")]
    with: Vec<PathBuf>,
    /// Continue even if only the remains of a moved replica are left of some shards, or a part of a
    /// new one. Implied by --empty-shards.
    #[arg(long)]
    outdated_shards: bool,
    /// Name a shard whose name was lost with the catalog; may be repeated.
    #[arg(long, value_name = "ID=NAME", value_parser = parse_name)]
    name: Vec<(ShardId, String)>,
}

impl MoreArgs {
    pub(crate) fn definitions() -> Vec<clap::Arg> {
        let command = <Self as clap::Args>::augment_args(clap::Command::default());
        command.get_arguments().cloned().collect()
    }
}

fn parse_name(text: &str) -> Result<(ShardId, String), &'static str> {
    let parse = |(id, name): (&str, &str)| Some((ShardId(id.parse().ok()?), name.to_owned()));
    text.split_once('=').and_then(parse).ok_or("expected the id of a shard, `=` and a name")
}

/// A recovery of one node, which is planned completely before anything is written.
struct Recovery {
    /// The directories at hand. The first is that of the node.
    survivors: Vec<Survivor>,
    surveys: Vec<Survey>,
    /// Whether all survivors stay members.
    is_shared: bool,
    /// Whether healthy shards are left alone. If all are healthy, the run makes a clone or restores
    /// old copies, and they need a new history too.
    keeps_healthy: bool,
    plan: Plan,
    places: Places,
}

impl Recovery {
    /// Returns the survivor that is being recovered.
    fn first(&self) -> &StoredNode {
        &self.survivors[0].stored.node
    }

    /// Returns the surveys of the members of the new cluster.
    fn members(&self) -> &[Survey] {
        if self.is_shared { &self.surveys } else { &self.surveys[..1] }
    }

    fn member_ids(&self) -> Vec<NodeId> {
        self.members().iter().map(|it| NodeId(it.contents.node)).collect()
    }

    fn leaves_alone(&self, shard: &ShardPlan) -> bool {
        self.keeps_healthy && shard.has_quorum
    }
}

/// The result of reading the survivors.
enum Found {
    Work(Box<Recovery>),
    /// An earlier run of the same command has finished with this report.
    Done(Value),
}

fn unfit(error: impl std::fmt::Display) -> CtlError {
    CtlError::Unfit(error.to_string())
}

/// Reports what will be lost, asks for confirmation, and runs the recovery. The plan and the result
/// are written to `out`.
///
/// # Errors
/// The recovery did not complete. The old data is unchanged.
pub fn run(args: &RecoverArgs, as_json: bool, out: &mut dyn Write) -> Result<(), CtlError> {
    run_with(args, &MoreArgs::default(), as_json, out)
}

pub(crate) fn run_with(
    args: &RecoverArgs,
    more: &MoreArgs,
    as_json: bool,
    out: &mut dyn Write,
) -> Result<(), CtlError> {
    if more.describe {
        let (_, survey) = Survivor::read(&read_node(&args.dir)?)?;
        let written = writeln!(out, "{}", serde_json::to_string(&survey).map_err(unfit)?);
        return written.map_err(|error| unfit(format!("cannot write the survey: {error}")));
    }
    let mut say = |text: String| drop(out.write_all(text.as_bytes()).and_then(|()| out.flush()));
    let (mut document, done) = match prepare(args, more) {
        Err(error) => {
            if as_json {
                say(error.json());
            }
            return Err(error);
        }
        Ok(Found::Done(document)) => (document, Ok(())),
        Ok(Found::Work(recovery)) => {
            if !as_json {
                say(report::text(&recovery));
            }
            let planned = report::json(&recovery);
            let mut finished = planned.clone();
            finished["cluster_uuid"] = json!(recovery.plan.cluster.to_string());
            let done = check(&recovery.plan, args, more)
                .and_then(|()| confirm(args, as_json))
                .and_then(|()| recovery.places.fill(&finished, |dir| write::node(&recovery, dir)));
            (if done.is_ok() { finished } else { planned }, done)
        }
    };
    if done.is_ok() && args.to.is_some() && !more.with.is_empty() {
        // This changes the directory's status time, so that the same surveys cannot give a second
        // cluster the identity of this one. A read-only copy has to do without.
        drop(args.dir.metadata().and_then(|it| fs::set_permissions(&args.dir, it.permissions())));
    }
    document["done"] = json!(done.is_ok());
    if let Err(error) = &done {
        document["error"] = json!(error.to_string());
    }
    if as_json {
        say(format!("{document:#}\n"));
    } else if done.is_ok() {
        say(report::done(&document));
    }
    done
}

/// Reads and locks all directories, and plans the recovery.
fn prepare(args: &RecoverArgs, more: &MoreArgs) -> Result<Found, CtlError> {
    let dirs = std::iter::once(&args.dir).chain(&args.copies);
    let nodes = dirs.map(|dir| read_node(dir)).collect::<Result<Vec<_>, _>>()?;
    let mut given = more.with.iter().map(|it| read_survey(it)).collect::<Result<Vec<_>, _>>()?;
    check_together(
        more.with
            .iter()
            .zip(&given)
            .map(|(file, it)| (&**file, it.contents.node, it.contents.cluster.clone())),
    )?;
    given.sort_by_key(|survey| survey.contents.node);

    let paths = Vec::from_iter(nodes.iter().map(StoredNode::path));
    let command = format!("{paths:?} {given:?} {:?}", more.name);
    if args.to.is_none()
        && let Some(document) = place::finished(paths[0], &command)?
    {
        return Ok(Found::Done(document));
    }
    check_together(nodes.iter().map(|it| (it.path(), it.node().0, Cluster::of(it))))?;
    let (survivors, read): (Vec<_>, Vec<_>) =
        nodes.iter().map(Survivor::read).collect::<Result<_, _>>()?;
    // With `--to`, the sources stay in place, and may have run since an earlier command.
    let source =
        |it: &Survey| format!("{:?}", Contents { changed_at: (0, 0), ..it.contents.clone() });
    let sources = read.iter().filter(|_| args.to.is_some()).map(source);
    let command = command + &String::from_iter(sources);
    if let Some(to) = &args.to
        && let Some(document) = place::finished(to, &command)?
    {
        return Ok(Found::Done(document));
    }

    let is_shared = !given.is_empty();
    let plan = Plan::new(if is_shared { &given } else { &read }, &more.name).map_err(unfit)?;
    if is_shared {
        check_surveys(&read[0], &given, &plan)?;
    }
    let surveys = if is_shared { given } else { read };
    let keeps_healthy = is_shared && !plan.has_quorum();
    let places = Places::new(&nodes[0], args.to.as_deref(), &command)?;
    Ok(Found::Work(Box::new(Recovery {
        survivors,
        surveys,
        is_shared,
        keeps_healthy,
        plan,
        places,
    })))
}

fn read_node(dir: &Path) -> Result<StoredNode, CtlError> {
    // If the path cannot be resolved, the read reports why.
    StoredNode::read(dir.canonicalize().as_deref().unwrap_or(dir)).map_err(unfit)
}

fn read_survey(path: &Path) -> Result<Survey, CtlError> {
    let unusable = |why: &dyn std::fmt::Display| {
        unfit(format!(
            "{} is not a usable survey ({why}); write it with coraclectl recover DIR --describe",
            path.display()
        ))
    };
    let file = File::open(path).map_err(|error| unusable(&error))?.take(SURVEY_BYTES_MAX);
    parse_survey(BufReader::new(file)).map_err(|why| unusable(&why))
}

fn parse_survey(input: impl io::Read) -> Result<Survey, String> {
    let survey: Survey = serde_json::from_reader(input).map_err(|error| error.to_string())?;
    if survey.version != env!("CARGO_PKG_VERSION") {
        return Err("it is from another version of coraclectl".to_owned());
    } else if survey.contents.cluster.shards > coracle::limits::SHARDS_MAX {
        return Err("it has too many shards".to_owned());
    }
    Ok(survey)
}

/// Describes the recovery from the surveys in `lines`, if they are valid. For the fuzz targets.
#[must_use]
pub fn describe_plan(lines: &str) -> Option<String> {
    let surveys = lines.split('\n').map(|line| parse_survey(line.as_bytes()).ok());
    let plan = Plan::new(&surveys.collect::<Option<Vec<_>>>()?, &[]).ok()?;
    let shards = Vec::from_iter(plan.catalog.iter().chain(&plan.shards));
    Some(report::shard_table(&plan, &shards) + &report::warnings(&plan, &shards))
}

/// Checks that the paths belong to different nodes of one cluster.
fn check_together<'a>(
    nodes: impl Iterator<Item = (&'a Path, u64, Cluster)>,
) -> Result<(), CtlError> {
    let nodes = Vec::from_iter(nodes.map(|(path, id, cluster)| (path.display(), id, cluster)));
    for (at, (other, id, cluster)) in nodes.iter().enumerate() {
        if let Some((one, ..)) = nodes[..at].iter().find(|it| !it.2.is_same(cluster)) {
            return Err(unfit(format!(
                "{one} and {other} belong to different clusters; check them with coraclectl inspect"
            )));
        } else if let Some((one, ..)) = nodes[..at].iter().find(|it| it.1 == *id) {
            return Err(unfit(format!(
                "{one} and {other} both belong to node {id}; specify only one of them"
            )));
        }
    }
    Ok(())
}

/// Checks that the `given` surveys are those of members, and describe this node as it is now.
fn check_surveys(own: &Survey, given: &[Survey], plan: &Plan) -> Result<(), CtlError> {
    let (nodes, dir) = (|| given.iter().map(|it| &it.contents), own.directory.display());
    let outsider = nodes().find(|it| !nodes().all(|other| other.members.contains(&it.node)));
    Err(unfit(match (nodes().find(|it| it.node == own.contents.node), outsider) {
        _ if own.contents.cluster.uuid == Some(plan.cluster.to_bits()) => {
            format!("{dir} has been recovered already; start its node")
        }
        (None, _) => format!("--with also needs the survey of {dir} itself"),
        (Some(then), _) if *then != own.contents => format!(
            "{dir} was changed or moved since its survey, or was cloned with it. Put back the old directories of any nodes that \
             were recovered already, and start again with new surveys"
        ),
        (_, Some(outsider)) => format!(
            "not all survivors know node {} as a member; leave out its survey, or run the survivors \
             until they agree",
            outsider.node
        ),
        _ => return Ok(()),
    }))
}

/// Checks that recovery is both necessary and possible.
fn check(plan: &Plan, args: &RecoverArgs, more: &MoreArgs) -> Result<(), CtlError> {
    if plan.has_quorum() && args.to.is_none() {
        return Err(unfit(
            "these nodes are a majority of the voters of every shard; start them instead, and no \
             data is lost. To create a separate cluster from their data, add --to NEW_DIR",
        ));
    }
    if plan.catalog.is_none() && plan.shards.iter().all(|plan| plan.from.is_none()) {
        return Err(unfit("nothing is left of any shard, so there is nothing to recover"));
    }
    let (lost, outdated) = (plan.select(ShardPlan::is_lost), plan.select(|it| it.is_outdated));
    if !args.empty_shards && !plan.undefined.is_empty() {
        return Err(unfit(format!(
            "no survivor knows the kinds of some shards ({}); include other survivors, or use \
             --empty-shards to continue without these shards",
            shard_list(plan.undefined.iter().copied())
        )));
    }
    if !args.empty_shards && !lost.is_empty() {
        return Err(unfit(format!(
            "nothing is left of some shards ({}); include other survivors, or use --empty-shards to \
             start these shards empty",
            shard_list(lost)
        )));
    }
    if !(args.empty_shards || more.outdated_shards || outdated.is_empty()) {
        return Err(unfit(format!(
            "only outdated replicas are left of some shards ({}); include other survivors, or use \
             --outdated-shards to continue from these replicas",
            shard_list(outdated)
        )));
    }
    Ok(())
}

/// Asks the user for confirmation.
fn confirm(args: &RecoverArgs, as_json: bool) -> Result<(), CtlError> {
    if args.yes {
        return Ok(());
    }
    let refused = "nothing was changed";
    if as_json || !io::stdin().is_terminal() {
        return Err(unfit(format!(
            "{refused}: cannot ask for confirmation; pass --yes to continue"
        )));
    }
    eprint!("Type 'yes' to continue: ");
    let mut answer = String::new();
    let read = io::stdin().lock().read_line(&mut answer);
    match read.is_ok() && answer.trim() == "yes" {
        true => Ok(()),
        false => Err(unfit(refused)),
    }
}
