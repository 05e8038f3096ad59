//! A node's user directory, kept up to date by a thread that is a client of shard 0.
//!
//! Stored users live in the register, a replicated value in shard 0. The thread reads the register
//! before each login of a stored user, so a change applies to new logins on all nodes as soon as it
//! is acknowledged. While stored users exist, the thread also polls so that changes reach open
//! connections. If shard 0 is unavailable, the most recently read users stay in effect.

use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, SyncSender};
use std::time::{Duration, Instant};

use arc_swap::ArcSwapOption;
use coracle::config::{Secret, read_text};
use coracle::error::{ClientError, CredentialsError, StartError};
use coracle::service::{Reloaded, ServiceSetup};
use coracle::wrappers::register::{Content, WRITTEN};
use coracle::{Client, ClientBuilder, Config, Consistency, ShardId};
use futures_channel::oneshot;

use super::table::Table;
use super::user::User;
use crate::commands::AclError;
use crate::config::ServerConfig;
use crate::limits::{USER_JOBS_MAX, USERS_CHANGE_TIMEOUT, USERS_POLL_INTERVAL, USERS_READ_TIMEOUT};

const SHARD: ShardId = ShardId(0);

/// A point-in-time view of all users.
#[derive(Clone, Debug)]
pub(crate) struct Users {
    pub(crate) configured: Arc<Table>,
    /// The users stored in shard 0, or `None` until they have been read for the first time.
    pub(crate) stored: Option<Arc<Table>>,
}

impl Users {
    pub(crate) fn get(&self, name: &[u8]) -> Option<&Arc<User>> {
        self.configured.get(name).or_else(|| self.stored.as_ref()?.get(name))
    }

    pub(crate) fn sorted(&self) -> Vec<&Arc<User>> {
        let mut all: Vec<_> = self
            .configured
            .iter()
            .chain(self.stored.iter().flat_map(|stored| stored.iter()))
            .collect();
        all.sort_by_key(|user| &user.name);
        all.dedup_by(|a, b| a.name == b.name);
        all
    }

    /// Returns the user for a new connection, or `None` if a login is required.
    pub(super) fn anonymous(&self) -> Option<&Arc<User>> {
        self.configured.anonymous()
    }

    pub(crate) fn need_login(&self) -> bool {
        self.anonymous().is_none()
    }

    pub(crate) fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.configured, &other.configured)
            && self.stored.as_ref().map(Arc::as_ptr) == other.stored.as_ref().map(Arc::as_ptr)
    }
}

/// A job for the directory thread. It does not implement `Debug` because rules contain passwords.
pub(crate) enum Job {
    Read,
    Set { name: Vec<u8>, rules: Vec<Vec<u8>> },
    Delete(Vec<Vec<u8>>),
}

/// Result of a job: the number of users changed.
pub(crate) type Outcome = Result<usize, AclError>;
type Queued = (Job, oneshot::Sender<Outcome>);

/// Handle to the directory thread. Each core has a clone, and the thread exits when the last clone
/// is dropped.
#[derive(Clone)]
pub(crate) struct Directory {
    configured: Reloaded<Table>,
    stored: Arc<ArcSwapOption<Table>>,
    jobs: Option<SyncSender<Queued>>,
}

/// Creates the directory for a server without a node: a single user with all permissions.
impl Default for Directory {
    fn default() -> Self {
        Self::fixed(Table::configured(None, None).expect("the rules of the default user are valid"))
    }
}

impl Directory {
    /// Creates a directory whose users never change.
    pub(crate) fn fixed(configured: Table) -> Self {
        Self {
            configured: Reloaded::fixed(configured),
            stored: ArcSwapOption::from_pointee(Table::default()).into(),
            jobs: None,
        }
    }

    pub(crate) fn start(
        config: &Config,
        server: &ServerConfig,
        setup: &ServiceSetup,
    ) -> Result<Self, StartError> {
        let files = server.acl_file.iter().chain(&server.requirepass_file).cloned().collect();
        let (own_config, own_server) = (config.clone(), server.clone());
        let configured = setup.watch(files, move || load_configured(&own_config, &own_server))?;
        let (stored, (jobs, queue)) = (Arc::default(), mpsc::sync_channel(USER_JOBS_MAX));
        let store = Store {
            cluster: setup.client(),
            client: None,
            content: Content::default(),
            table: Arc::default(),
            published: Arc::clone(&stored),
        };
        let thread = std::thread::Builder::new().name(format!("users-{}", config.id));
        thread.spawn(move || store.run(&queue)).map_err(StartError::Thread)?;
        Ok(Self { configured, stored, jobs: Some(jobs) })
    }

    pub(crate) fn users(&self) -> Users {
        Users { configured: self.configured.get(), stored: self.stored.load_full() }
    }

    pub(crate) async fn run(&self, job: Job) -> Outcome {
        let jobs =
            self.jobs.as_ref().ok_or_else(|| unavailable("this server runs without a node"))?;
        let (answer, outcome) = oneshot::channel();
        jobs.try_send((job, answer)).map_err(|_| AclError::Busy)?;
        outcome.await.unwrap_or(Err(AclError::OutcomeUnknown))
    }
}

/// Reads the configured users, at the start and at each reload.
fn load_configured(config: &Config, server: &ServerConfig) -> Result<Table, CredentialsError> {
    let path = server.acl_file.as_deref();
    let invalid = |reason: String| CredentialsError::new(path.unwrap_or("".as_ref()), reason);
    let text = path.map(read_text).transpose()?;
    let password = server.requirepass_file.as_deref().map(Secret::read).transpose()?;
    let password = password.as_ref().or(server.requirepass.as_ref());
    let table = Table::configured(text.as_deref(), password).map_err(invalid)?;
    if path.is_some() && table.anonymous().is_some() {
        config.check_anonymous_clients().map_err(|error| invalid(error.to_string()))?;
    }
    Ok(table)
}

fn unavailable(reason: impl ToString) -> AclError {
    AclError::Unavailable(reason.to_string())
}

struct Store {
    cluster: ClientBuilder,
    client: Option<Client>,
    content: Content,
    table: Arc<Table>,
    published: Arc<ArcSwapOption<Table>>,
}

impl Store {
    fn run(mut self, queue: &Receiver<Queued>) {
        loop {
            let first = match queue.recv_timeout(if self.client.is_some() {
                USERS_POLL_INTERVAL
            } else {
                Duration::MAX
            }) {
                Ok(first) => Some(first),
                Err(RecvTimeoutError::Timeout) => None,
                Err(RecvTimeoutError::Disconnected) => return,
            };
            if first.is_none() && self.content.value.is_empty() {
                // There are no stored users, so no connection needs updating.
                self.client = None;
                continue;
            }
            // One read serves all jobs that were queued before it started.
            let jobs: Vec<_> =
                first.into_iter().chain(queue.try_iter().take(USER_JOBS_MAX)).collect();
            let (reads, changes): (Vec<_>, _) =
                jobs.into_iter().partition(|(job, _)| matches!(job, Job::Read));
            let read = self.read(Instant::now() + USERS_READ_TIMEOUT).map(|_| 0);
            reads.into_iter().for_each(|(_, answer)| drop(answer.send(read.clone())));
            let deadline = Instant::now() + USERS_CHANGE_TIMEOUT;
            changes
                .into_iter()
                .for_each(|(job, answer)| drop(answer.send(self.change(&job, deadline))));
        }
    }

    fn read(&mut self, deadline: Instant) -> Result<Client, AclError> {
        let left = || deadline.saturating_duration_since(Instant::now());
        // The client's own message names the members, and anyone who tries to log in can get this one.
        let late = |error| match error {
            ClientError::Unavailable(_) => unavailable("no leader has answered in time"),
            error => unavailable(error),
        };
        let client = match &self.client {
            Some(client) => client.clone(),
            None => {
                let connecting = self.cluster.clone().timeout(left()).connect();
                let client = connecting.wait().map_err(late)?;
                self.client.insert(client.with_timeout(USERS_CHANGE_TIMEOUT)).clone()
            }
        };
        let query = self.content.query();
        let answer = client.with_timeout(left()).query(SHARD, query, Consistency::Linearizable);
        if let Some(newer) = self.content.newer(answer.wait().map_err(late)?) {
            self.table = Table::decode(&newer.value).map_err(unavailable)?.into();
            self.content = newer;
        }
        self.published.store(Some(self.table.clone()));
        Ok(client)
    }

    /// Applies a change to the latest users, and retries if another node writes concurrently.
    fn change(&mut self, job: &Job, deadline: Instant) -> Outcome {
        while Instant::now() < deadline {
            let client = self.read(deadline)?;
            let (mut table, version) = (Table::clone(&self.table), self.content.version + 1);
            let count = match job {
                Job::Read => 0,
                Job::Set { name, rules } => table.set(name, rules, version).map(|()| 1)?,
                Job::Delete(names) => names.iter().filter(|name| table.remove(name)).count(),
            };
            if table == *self.table {
                return Ok(count);
            }
            let value = table.encode()?;
            match client.propose(SHARD, self.content.replacement(value.as_bytes())).wait() {
                Ok(committed) if committed.reply == WRITTEN => {
                    (self.content, self.table) =
                        (Content { version, value: value.into() }, table.into());
                    self.published.store(Some(self.table.clone()));
                    return Ok(count);
                }
                Ok(_) => {}
                Err(error) if error.outcome_is_unknown() => return Err(AclError::OutcomeUnknown),
                Err(error) => return Err(unavailable(error)),
            }
        }
        Err(AclError::Busy)
    }
}
