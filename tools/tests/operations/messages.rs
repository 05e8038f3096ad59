//! Tests of the commands for messages that are stuck between shards.

use coracle::backup::{Backups, NewCluster};
use coracle::tls::{Connector, TlsConfig};
use coracle::{Address, App, Client, Context, Kind, Machine, Node, Returned, Shard, Tables};
use serde::{Deserialize, Serialize};

use super::assert_has;
use super::no_fixed_shards::{connect, get};
use super::site::{Site, until_has};
use crate::support::wait::SOON;

/// Keeps a word for each message that it gets, or gets back.
#[derive(Default, Serialize, Deserialize)]
struct Post(String);

#[derive(Serialize, Deserialize)]
enum Command {
    Send { to: String, word: String },
    Word(String),
}

impl Machine for Post {
    type Command = Command;
    type Query = ();
    type Reply = String;
    type Error = String;

    fn version_of(command: &Command) -> u32 {
        1 + u32::from(matches!(command, Command::Word(word) if word == "unreadable"))
    }

    fn apply(&mut self, cx: &mut Context<Self>, command: Command) -> Result<String, String> {
        match command {
            Command::Send { to, word } => {
                cx.send(Address::<Self>::new(to), &Command::Word(word))?
            }
            Command::Word(word) => self.0 += &format!("{word} "),
        }
        Ok(String::new())
    }

    fn returned(&mut self, _: &mut Context<Self>, message: Returned) -> Result<(), String> {
        (message.target() != "nobody")
            .then(|| self.0 += &format!("{:?} ", message.cause()))
            .ok_or("lost".into())
    }

    fn query(&self, _: &Tables, (): ()) -> Result<String, String> {
        Ok(self.0.clone())
    }
}

fn start(site: &Site, dir: &str) -> (Node, Client) {
    let app = App::new()
        .group("post", Kind::on_disk::<Post>(), 2)
        .kind("office", Kind::on_disk::<Post>());
    let node = site.start_app(site.monitored_app_config(1, &site.path(dir), ""), &app).unwrap();
    let client = connect(&node);
    (node, client)
}

fn open(client: &Client, name: &str) -> Shard<Post> {
    client.create(name, "office").wait().unwrap()
}

fn send(client: &Client, from: &str, to: &str, word: &str) {
    open(client, from).write(&Command::Send { to: to.into(), word: word.into() }).wait().unwrap();
}

#[track_caller]
fn await_words(client: &Client, name: &str, words: &str) {
    until_has(&format!("[{words}]"), || {
        format!("[{}]", open(client, name).read(&()).wait().unwrap().trim())
    });
}

#[track_caller]
fn await_output(site: &Site, command: &str, part: &str) {
    until_has(part, || site.ctl(command).unwrap_or_else(|text| text));
}

#[test]
fn an_unreadable_message_is_withdrawn_and_a_held_one_discarded() {
    let site = Site::new(1);
    let (_node, client) = start(&site, "node-1");
    open(&client, "b");
    ["unreadable", "next"].into_iter().for_each(|word| send(&client, "a", "b", word));
    await_output(&site, "health", "cannot read the first one");
    until_has(r#"kind="office"} 2"#, || {
        get(&site, "/metrics").lines().filter(|it| it.starts_with("coracle_messages{")).collect()
    });
    assert_has(site.ctl("catalog delete a --yes").unwrap_err(), "outbox has 2 messages");
    assert_has(site.ctl("messages a --discard b --yes").unwrap_err(), "on a stopped link");
    assert_has(site.ctl("messages a --return b").unwrap_err(), "--yes");
    site.ctl("messages a --return b --yes").unwrap();
    await_words(&client, "a", "Withdrawn");
    await_words(&client, "b", "next");

    send(&client, "a", "nobody", "hello");
    await_output(&site, "messages a", "refused by the machine: 1");
    assert_has(site.ctl("messages a --discard-held --yes").unwrap(), "in the outbox: 0");
    send(&client, "a", "b", "unreadable");
    assert_has(site.ctl("catalog delete a --yes --force").unwrap(), "deleted");
}

#[test]
fn a_link_stops_when_one_side_is_restored_alone() {
    let site = Site::new(1);
    let ((_node, client), dir) = (start(&site, "node-1"), site.path("copy"));
    open(&client, "b");
    send(&client, "a", "b", "one");
    await_words(&client, "b", "one");
    client.backup(&dir).wait().unwrap();
    let mut words = "one".to_owned();
    for (decision, word) in [("resend", "two"), ("return", "three"), ("discard", "four")] {
        send(&client, "a", "b", "lost");
        await_output(&site, "messages a", "in the outbox: 0");
        client.delete_shard("b").wait().unwrap();
        client.restore_shard(&dir, "b", "b").wait().unwrap();
        send(&client, "a", "b", word);
        await_output(&site, "health", "the target has lost messages");
        await_words(&client, "b", &words);
        site.ctl(&format!("messages a --{decision} b --yes")).unwrap();
        // The link had stopped before it sent this message, so there is no doubt about it.
        words = format!("{words} {word}");
        await_words(&client, "b", &words);
        client.backup(&dir).wait().unwrap();
    }

    send(&client, "a", "b", "unreadable");
    client.backup(&dir).wait().unwrap();
    for (copy, decision, words) in [("c", "return", "Stopped"), ("d", "discard", "")] {
        client.restore_shard(&dir, "a", copy).wait().unwrap();
        await_output(&site, &format!("messages {copy}"), "stopped: this shard is a copy");
        site.ctl(&format!("messages {copy} --{decision} b --yes")).unwrap();
        await_output(&site, &format!("messages {copy}"), "in the outbox: 0");
        await_words(&client, copy, words);
    }
    assert!(!site.ctl("messages d --adopt --yes").unwrap().contains("copy"));
    send(&client, "d", "c", "new");
    await_words(&client, "c", "Stopped new");
}

#[test]
fn a_link_stops_when_its_target_returns_from_before_the_first_message() {
    let site = Site::new(1);
    let ((_node, client), dir) = (start(&site, "node-1"), site.path("copy"));
    open(&client, "b");
    client.backup(&dir).wait().unwrap();
    send(&client, "a", "b", "lost");
    await_output(&site, "messages a", "in the outbox: 0");
    client.delete_shard("b").wait().unwrap();
    send(&client, "a", "b", "returns");
    await_words(&client, "a", "NoSuchShard");
    client.restore_shard(&dir, "b", "b").wait().unwrap();
    send(&client, "a", "b", "next");
    await_output(&site, "health", "the target has lost messages");
    site.ctl("messages a --resend b --yes").unwrap();
    await_words(&client, "b", "next");
}

#[test]
fn copies_in_another_cluster_find_each_other_by_name() {
    let site = Site::new(1);
    let ((node, client), dir) = (start(&site, "node-1"), site.path("copy"));
    let ids = ["a", "b"].map(|name| open(&client, name).id());
    send(&client, "a", "b", "one");
    await_output(&site, "messages a", "in the outbox: 0");
    client.backup(&dir).wait().unwrap();
    client.restore_shard(&dir, "b", "later b").wait().unwrap();
    send(&client, "a", "later b", "two");
    await_words(&client, "later b", "one two");
    drop((client, node));

    let (_node, client) = start(&site, "other");
    assert_ne!(client.restore_shard(&dir, "a", "a").wait().unwrap(), ids[0]);
    open(&client, "b");
    send(&client, "a", "b", "new");
    await_output(&site, "messages a", "stopped");
    site.ctl("messages a --adopt --yes").unwrap();
    await_words(&client, "b", "new");
}

#[test]
fn a_group_that_a_restore_has_left_incomplete_is_not_filled_up() {
    let site = Site::new(1);
    let (node, client) = start(&site, "node-1");
    client.create_group::<Post>("post").wait().unwrap();
    client.delete_shard("post/1-of-2").wait().unwrap();
    client.backup(site.path("copy")).wait().unwrap();
    drop((client, node));
    Backups::new(site.path("copy")).restore(&NewCluster::new(site.path("new"), 1)).unwrap();
    let (_node, client) = start(&site, "new/node-1");
    let error = client.create_group::<Post>("post").wait().unwrap_err();
    assert_has(error.to_string(), r#"without the shard "post/1-of-2""#);
}

#[test]
fn a_certificate_with_a_prefix_causes_no_messages_without_the_right() {
    let site = Site::new(1);
    let apps = "--app confined,prefix:eu/ --app free,prefix:eu/,send-anywhere --app unlimited";
    site.ctl(&format!("certs certs --node db1 {apps}")).unwrap();
    let members = vec![site.app_member(1).parse().unwrap()];
    let mut config = coracle::Config::new(coracle::NodeId(1), site.data_dir(1), members);
    config.tls = Some(TlsConfig::from_dir(site.path("certs/db1")));
    let app = App::new().kind("office", Kind::of::<Post>());
    let node = Node::for_app(config, &app).start().unwrap();
    let [_, target] = ["eu/1", "us/1"].map(|name| open(&connect(&node), name));

    let send_as = |holder: &str| {
        let tls = Connector::from_dir(site.path("certs").join(holder)).unwrap();
        let builder = Client::builder([site.peer_address(1).to_string()]).timeout(SOON);
        let sender = open(&builder.tls(tls).connect().wait().unwrap(), "eu/1");
        sender.read(&()).wait().unwrap();
        sender.write(&Command::Send { to: "us/1".into(), word: holder.into() }).wait()
    };
    assert_has(send_as("confined").unwrap_err().to_string(), "needs the right send-anywhere");
    send_as("free").unwrap();
    send_as("unlimited").unwrap();
    until_has("unlimited", || target.read(&()).wait().unwrap());
    assert_eq!(target.read(&()).wait().unwrap(), "free unlimited ");
}
