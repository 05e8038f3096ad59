//! A test directory with nodes. All programs run inside it, so command lines can use relative paths
//! as an operator would.

use std::net::TcpStream;
use std::path::Path;
use std::process::Command;

use coracle::error::StartError;
use coracle::tls::{Connector, Stream};
use coracle::{App, Config, ConfigFile, Member, Node};

use crate::support::client::Client;
use crate::support::harness::{Harness, extends_harness};
use crate::support::process::serve_arguments;
use crate::support::wait::{self, SOON};
use crate::support::{Connection, Reply, seccomp};

const CTL: &str = env!("CARGO_BIN_EXE_coraclectl");

pub struct Site {
    harness: Harness,
    /// The host of all members.
    pub host: &'static str,
    nodes: u64,
}

extends_harness!(Site);

impl Site {
    pub fn new(nodes: u64) -> Self {
        Self { harness: Harness::new(), host: "127.0.0.1", nodes }
    }

    /// Starts a cluster with unauthenticated admin ports and waits until it is healthy.
    pub fn with(nodes: u64, flags: &str) -> Self {
        let mut site = Self::new(nodes);
        site.start_all(flags, "");
        site
    }

    /// Replaces a file atomically, because a node may reload it at any time.
    pub fn write(&self, name: &str, content: impl AsRef<[u8]>) {
        let new = self.path(&format!("{name}.new"));
        std::fs::write(&new, content).unwrap();
        std::fs::rename(new, self.path(name)).unwrap();
    }

    pub fn read(&self, name: &str) -> Vec<u8> {
        std::fs::read(self.path(name)).unwrap()
    }

    /// Returns a command that runs in the site's directory. `coraclectl` runs under the seccomp
    /// profile for containers.
    pub fn command(&self, program: impl AsRef<Path>, line: &str) -> Command {
        let program = program.as_ref();
        let mut command = if program == Path::new(CTL) {
            seccomp::command(program)
        } else {
            Command::new(program)
        };
        command.current_dir(self.path("")).args(line.split_whitespace());
        command
    }

    /// Returns a command for a binary of this workspace.
    pub fn own(&self, program: &str, line: &str) -> Command {
        self.command(Path::new(CTL).with_file_name(program), line)
    }

    /// Returns node `id` as a member of an application, which needs no client address.
    pub fn app_member(&self, id: u64) -> String {
        format!("{id}={}", self.peer_address(id))
    }

    /// Returns the nodes 1 to 3 as members of an application.
    pub fn three_app_members(&self) -> Vec<Member> {
        [1, 2, 3].map(|id| self.app_member(id).parse().unwrap()).into()
    }

    /// Returns the configuration of an application's node `id`, which lists no other member.
    /// `settings` are further lines of a configuration file.
    pub fn app_config(&self, id: u64, dir: &Path, settings: &str) -> Config {
        let member = self.app_member(id);
        let text = format!(
            "id = {id}\nsegment_mib = 16\npin = 'never'\ndata_dir = {dir:?}\n\
             members = [{member:?}]\n{settings}"
        );
        ConfigFile::parse(&text).unwrap().config
    }

    /// As [`Site::app_config`], with a monitoring port.
    pub fn monitored_app_config(&self, id: u64, dir: &Path, settings: &str) -> Config {
        let mut config = self.app_config(id, dir, settings);
        config.metrics = Some(format!("127.0.0.1:{}", self.ports.metrics(id)));
        config
    }

    /// Starts an application's node in this process, with the admin port that `coraclectl` uses.
    pub fn start_app(&self, config: Config, app: &App) -> Result<Node, StartError> {
        let admin = self.admin_address(config.id.0).to_string();
        Node::for_app(config, app).admin(admin).start()
    }

    pub fn serve(&self, id: u64, flags: &str) -> Command {
        let (host, ports) = (self.host, &self.ports);
        let member =
            |id| format!(" --member {id}={host}:{},{host}:{}", ports.client(id), ports.peer(id));
        let members: String = (1..=self.nodes).map(member).collect();
        let admin = ports.admin(id);
        let more = format!("--admin {host}:{admin}{members} {flags}");
        let dir = format!("node-{id}");
        let arguments = serve_arguments(id, Path::new(&dir), 2, more.split_whitespace());
        self.own("coracle", &arguments.join(" "))
    }

    /// Starts node `id`, first killing any running instance.
    pub fn start(&mut self, id: u64, flags: &str) {
        self.spawn(id, self.serve(id, flags));
        self.wait_for_output(id, "serves on");
    }

    /// Starts `command` as node `id`, first killing any running instance.
    pub fn spawn(&mut self, id: u64, command: Command) {
        self.running.remove(&id);
        self.start_command(id, command);
    }

    pub fn start_all(&mut self, flags: &str, ctl_flags: &str) {
        self.running.clear();
        (1..=self.nodes).for_each(|id| self.start(id, flags));
        self.wait_until_whole(ctl_flags);
    }

    /// Waits until all nodes are connected to each other and see a leader for every shard.
    #[track_caller]
    pub fn wait_until_whole(&self, flags: &str) {
        until_has("no problems", || {
            self.ctl(&format!("top --interval-s 1 {flags}")).unwrap_or_else(|error| error)
        });
    }

    pub fn ctl(&self, line: &str) -> Result<String, String> {
        run(&mut self.ctl_command(line))
    }

    pub fn ctl_command(&self, line: &str) -> Command {
        let first = self.running.keys().next().map_or(1, |id| *id);
        self.command(CTL, &format!("--admin {}:{} {line}", self.host, self.ports.admin(first)))
    }

    pub fn connect(&self, id: u64) -> Connection {
        Connection::open(self.address(id), SOON).unwrap()
    }

    /// Returns a connection on which `AUTH` has succeeded.
    #[track_caller]
    pub fn log_in(&self, id: u64, credentials: &str) -> Connection {
        let mut connection = self.connect(id);
        until_has("OK", || say(&mut connection, &format!("AUTH {credentials}")));
        connection
    }

    pub fn connector(&self, ca: &str, own: Option<&str>) -> Connector {
        let own =
            own.map(|name| ["crt", "key"].map(|ending| self.path(&format!("{name}.{ending}"))));
        Connector::new(
            &self.path(&format!("{ca}.crt")),
            own.as_ref().map(|[cert, key]| (&**cert, &**key)),
        )
        .unwrap()
    }

    pub fn connect_tls(&self, id: u64, connector: &Connector) -> Connection {
        let socket = TcpStream::connect(self.address(id)).unwrap();
        let stream =
            Stream::begin(socket.try_clone().unwrap(), Some(connector), self.host).unwrap();
        Connection::over(socket, SOON).unwrap().through(stream)
    }

    pub fn client(&self) -> Client {
        self.client_of(1..=self.nodes)
    }
}

/// Runs a program and returns its output, as an error if it fails.
pub fn run(command: &mut Command) -> Result<String, String> {
    let output = command.output().map_err(|error| error.to_string())?;
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    if output.status.success() { Ok(text) } else { Err(text) }
}

/// Sends a command and returns the reply or the connection error as text.
pub fn say(connection: &mut Connection, line: &str) -> String {
    connection.command(line).map_or_else(|error| error.to_string(), |reply| words(&reply))
}

pub fn words(reply: &Reply) -> String {
    match reply {
        Reply::Simple(text) | Reply::Error(text) => text.to_string(),
        Reply::Bulk(bytes) => String::from_utf8_lossy(bytes).into_owned(),
        Reply::Integer(number) => number.to_string(),
        Reply::Nil => "nil".to_owned(),
        Reply::Array(items) => Vec::from_iter(items.iter().map(words)).join(" "),
    }
}

#[track_caller]
pub fn until_has(part: &str, mut look: impl FnMut() -> String) {
    poll_for(part, &mut look);
}

#[track_caller]
fn poll_for(part: &str, look: &mut dyn FnMut() -> String) {
    wait::until(part, SOON, || match look() {
        text if text.contains(part) => Ok(()),
        text => Err(text),
    });
}
