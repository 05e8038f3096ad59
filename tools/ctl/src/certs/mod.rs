//! `coraclectl certs`: creates the certificates of a cluster.
//!
//! | directory | files |
//! |---|---|
//! | `authority` | `ca.crt` and `ca.key` for nodes and operators, `apps.crt` and `apps.key` for applications |
//! | of a node | `ca.crt`, `tls.crt`, `tls.key` and `apps.crt` |
//! | of an operator or an application | `ca.crt`, `tls.crt` and `tls.key` |
//!
//! `holder` parses whom a certificate is for, `authority` signs it, and `directory` stores it.

mod authority;
mod directory;
mod holder;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use serde_json::json;

use self::authority::{AUTHORITY_DAYS, Authority};
use self::holder::{Holder, Role};
use crate::{CtlError, Done, stdio};

/// The name of the directory with the keys of the authorities.
const AUTHORITY: &str = "authority";

/// The arguments of `certs`.
#[derive(Debug, clap::Args)]
pub(super) struct CertsArgs {
    /// The directory for all certificates. It is created if it is missing.
    #[arg(value_parser = stdio::directory())]
    dir: PathBuf,
    /// A node, with all hosts at which it is reached, apart from loopback; repeat for each node.
    #[arg(long = "node", value_name = "HOST[,HOST...]", value_parser = Holder::node)]
    nodes: Vec<Holder>,
    /// An operator, who has full access; repeat for several [default: "operator", in the first run].
    #[arg(long = "operator", value_name = "NAME", value_parser = Holder::operator)]
    operators: Vec<Holder>,
    /// An application, which can call shards; repeat for several. The rights are read-only,
    /// manage-shards, prefix:TEXT and send-anywhere, as in web,manage-shards,prefix:eu/.
    #[arg(long = "app", value_name = "NAME[,RIGHT...]", value_parser = Holder::app)]
    apps: Vec<Holder>,
    /// Days until these certificates expire.
    #[arg(long, value_name = "N", default_value_t = 730)]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=AUTHORITY_DAYS))]
    days: u64,
}

pub(super) fn run(args: &CertsArgs) -> Result<Done, CtlError> {
    let authority_dir = args.dir.join(AUTHORITY);
    let is_first_run = !directory::exists(&authority_dir);
    let mut holders = [&args.nodes[..], &args.operators, &args.apps].concat();
    if holders.is_empty() {
        return Err(CtlError::Unfit("name at least one --node, --operator or --app".to_owned()));
    }
    if is_first_run {
        check_authority_has_not_moved(&args.dir)?;
        if args.operators.is_empty() {
            holders.push(Holder::operator("operator").map_err(CtlError::Unfit)?);
        }
    }
    check_names_are_free(&args.dir, &holders)?;

    let mut text = String::new();
    if is_first_run {
        let files = [Authority::generate("ca")?, Authority::generate("apps")?];
        directory::create(&authority_dir, files.as_flattened())?;
        text += &format!("{}: keep it secret, and off the nodes\n", authority_dir.display());
    }
    let ca = Authority::read(&authority_dir, "ca")?;
    let apps = Authority::read(&authority_dir, "apps")?;

    let mut created = Vec::new();
    for holder in &holders {
        let issuer = if holder.role == Role::App { &apps } else { &ca };
        let mut files = Vec::from(issuer.issue(holder, args.days)?);
        files.push(ca.certificate.clone());
        if holder.role == Role::Node {
            files.push(apps.certificate.clone());
        }
        let path = args.dir.join(&holder.name);
        directory::create(&path, &files)?;
        let (path, role) = (path.display().to_string(), holder.role.name());
        text += &format!("{path}: for the {role} {}\n", holder.name);
        created.push(json!({"role": role, "name": holder.name, "dir": path}));
    }
    text += &format!("the certificates expire in {} days", args.days);
    Ok(Done::new(text, json!({"created": created, "new_authority": is_first_run})))
}

/// Fails before anything is written, so that the corrected command can simply run again.
fn check_names_are_free(dir: &Path, holders: &[Holder]) -> Result<(), CtlError> {
    let mut names = BTreeSet::from([AUTHORITY]);
    for Holder { name, .. } in holders {
        let path = dir.join(name);
        if !names.insert(name) {
            return Err(CtlError::file(&path, "the name is used twice; choose another"));
        }
        if directory::exists(&path) {
            let advice = "it already exists; to renew its certificate, move it away first";
            return Err(CtlError::file(&path, advice));
        }
    }
    Ok(())
}

/// Fails if `dir` has certificates without their authority. Their holders would refuse those of a
/// new one.
fn check_authority_has_not_moved(dir: &Path) -> Result<(), CtlError> {
    let mut entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    match entries.find(|entry| entry.path().join("tls.crt").exists()) {
        None => Ok(()),
        Some(entry) => Err(CtlError::file(
            &dir.join(AUTHORITY),
            format!(
                "it is missing, but {} has a certificate; put it back, or choose another directory",
                entry.path().display()
            ),
        )),
    }
}
