//! The rights of each kind of certificate on the peer and admin ports.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use coracle::backup::BackupError;
use coracle::tls::Stream;
use coracle::{Client, CoreId, Node, NodeId, ShardId, Start};
use coracle_base::Payloads;
use coracle_engine::transport::wire::client::{Operation, Probe, Request, Response};
use coracle_engine::transport::wire::{Hello, OutBuf, VERSION};
use coracle_engine::{Replies, SealedBatch};
use coracle_shard::apply::inspection::Inspection;
use coracle_shard::feed::Read;
use serde_json::{Value, json};

use super::assert_has;
use super::authority::Authority;
use super::shop::{self, Shop, order};
use super::site::Site;
use crate::support::wait::SOON;

/// The certificates from the applications' authority, each with its letter in the tables below.
const APPS: [(char, &[&str]); 6] = [
    ('a', &[]),
    ('r', &["read-only"]),
    ('m', &["manage-shards"]),
    ('p', &["prefix:eu/", "prefix:uk/"]),
    ('q', &["prefix:eu/", "manage-shards"]),
    ('x', &["readonly"]),
];

/// An operator, whose certificate has all rights whatever it states, and then the applications.
const ROLES: &str = "oarmpqx";

fn settings(site: &Site, app_ca: &str) -> String {
    let [cert, key, ca, app_ca] = ["o.crt", "o.key", "ca.crt", app_ca].map(|it| site.path(it));
    format!("cores = 2\n[tls]\ncert = {cert:?}\nkey = {key:?}\nca = {ca:?}\napp_ca = {app_ca:?}")
}

fn start() -> (Site, Node) {
    let site = Site::new(1);
    Authority::new(&site, "ca").issue_with(&site, "o", &["read-only"]);
    let apps = Authority::new(&site, "apps");
    APPS.iter().for_each(|(role, rights)| apps.issue_with(&site, &role.to_string(), rights));
    let node = shop::try_start(&site, &site.data_dir(1), &settings(&site, "apps.crt")).unwrap();
    (site, node)
}

fn client(site: &Site, role: char) -> Client {
    let tls = site.connector("ca", Some(&role.to_string()));
    Client::builder([site.peer_address(1).to_string()])
        .tls(tls)
        .timeout(SOON)
        .connect()
        .wait()
        .unwrap()
}

fn dial(site: &Site, address: SocketAddr, role: char) -> Stream<TcpStream> {
    let socket = TcpStream::connect(address).unwrap();
    socket.set_read_timeout(Some(SOON)).unwrap();
    Stream::connect(socket, Some(&site.connector("ca", Some(&role.to_string()))), site.host)
        .unwrap()
}

/// Sends a request, and returns its response.
fn call(stream: &mut Stream<TcpStream>, request: &Request) -> Response {
    let mut buffer = BytesMut::new();
    request.encode(1, &mut buffer);
    if matches!(request, Request::Cancel | Request::Restrict(_)) {
        // These have no response if they succeed.
        Request::Describe.encode(0, &mut buffer);
    }
    stream.write_all(&buffer.split()).and_then(|()| stream.flush()).unwrap();
    loop {
        let mut byte = [0];
        stream.read_exact(&mut byte).unwrap();
        buffer.extend_from_slice(&byte);
        if let Some((_, response)) = Response::decode(&mut buffer).unwrap() {
            return response;
        }
    }
}

fn cbor(message: &Value) -> Bytes {
    let mut bytes = Vec::new();
    ciborium::into_writer(message, &mut bytes).unwrap();
    bytes.into()
}

/// Returns each request with the roles that may send it.
fn requests(covered: ShardId, foreign: ShardId) -> Vec<(Request, &'static str)> {
    use Request::Round;
    let (catalog, none) = (ShardId::CATALOG, Bytes::new);
    let (query, inspection) = (Bytes::from_static(b"?"), Inspection::Timers(0).encode());
    let one = |payload: &Bytes| Payloads::from_iter([payload]);
    let read = Read::new(Read::FIRST, 0, Duration::ZERO).encode();
    let mut all = vec![
        (Request::Describe, ROLES),
        (Request::Layers, ROLES),
        (Request::Probe(Probe::IsUpgraded), ROLES),
        (Request::ReportProgress, ROLES),
        (Request::Probe(Probe::CanVerify), ROLES),
        (Request::HasGates, ROLES),
        (Request::Gate(catalog), ROLES),
        (Request::Gate(foreign), "oam"),
        (Request::Revoke(covered, 1), "oampq"),
        (Request::Revoke(foreign, 1), "oam"),
        (Request::Revoke(catalog, 1), "omq"),
        (Request::Application, ROLES),
        (Request::Cancel, ROLES),
        (Request::Catalog(cbor(&json!("Describe"))), ROLES),
        (Request::Catalog(cbor(&json!({"Types": {"kind": 1, "version": 1}}))), "o"),
        (Request::Catalog(cbor(&json!("FromALaterRelease"))), "o"),
        (Request::HealthReports { relay: false }, "o"),
        (Request::HealthReports { relay: true }, "o"),
        (Request::Balancer(none()), "o"),
        (Request::Backup, "o"),
        (Request::Restrict(Bytes::from_static(&[2])), "o"),
        (Request::Verify(covered, Duration::ZERO), "o"),
        (Request::Query(covered, inspection.clone()), "o"),
        (Round(covered, Operation::QueryReplica(None), one(&inspection)), "o"),
    ];
    for (shard, readers, writers) in [
        (covered, "oarmpq", "oampq"),
        (foreign, "oarm", "oam"),
        (ShardId(0), "oarm", "oam"),
        (catalog, "o", "o"),
    ] {
        let batch = SealedBatch::from_sealed(one(&query), Replies::All);
        all.extend([
            (Request::Query(shard, query.clone()), readers),
            (Request::QueryReplica(shard, query.clone(), None), readers),
            (Round(shard, Operation::Query, one(&query)), readers),
            (Request::ReadLog(shard, read.clone()), readers),
            (Request::Catalog(cbor(&json!({"Inspect": shard.0}))), readers),
            (Request::Propose(shard, query.clone()), writers),
            (Round(shard, Operation::Propose, one(&query)), writers),
            (Request::Calls(shard, one(&query)), writers),
            (Request::Batch(shard, batch), writers),
        ]);
    }
    let ask = |query: Value| Request::Query(catalog, cbor(&query));
    let change = |command: Value| Request::Propose(catalog, cbor(&command));
    let plan = json!({"kind": "disk", "parameters": [], "replicas": null, "founders": []});
    for (name, shard, readers, managers) in
        [("eu/1", covered, "oarmpq", "omq"), ("us/1", foreign, "oarm", "om")]
    {
        all.extend([
            (ask(json!({"Find": name})), readers),
            (change(json!({"Create": {"name": name, "plan": plan}})), managers),
            (change(json!({"Activate": shard.0})), managers),
            (change(json!({"Abandon": shard.0})), managers),
            (Request::Catalog(cbor(&json!({"AwaitLeader": shard.0}))), managers),
        ]);
    }
    all.extend([
        (ask(json!({"ListAfter": ""})), "oarmpq"),
        (ask(json!({"Changes": {"next": 1, "count": 0}})), "oarmpq"),
        (ask(json!({"ListWithin": {"after": "", "prefixes": [""]}})), "o"),
        (ask(json!({"Identify": [foreign.0]})), "o"),
        (ask(json!("Unfinished")), "o"),
        (change(json!("Open")), "o"),
        (change(json!({"Adopt": {"id": 1, "shard": null}})), "o"),
        (Request::Catalog(cbor(&json!({"AwaitDeletion": 1}))), "om"),
        (change(json!({"Delete": foreign.0})), "om"),
        (change(json!({"Delete": covered.0})), "omq"),
    ]);
    all
}

#[test]
fn each_request_is_denied_unless_a_role_has_it() {
    let (site, _node) = start();
    let operator = client(&site, 'o');
    let [covered, foreign] = ["eu/1", "us/1"].map(|name| shop::open(&operator, name, "disk").id());
    for (request, allowed) in requests(covered, foreign) {
        // A relay connects with the node's own certificate.
        for (is_relayed, role) in ROLES.chars().rev().flat_map(|it| [(true, it), (false, it)]) {
            let stream = &mut dial(&site, site.peer_address(1), role);
            if is_relayed {
                call(stream, &Request::Relay(CoreId(0)));
            }
            let response = format!("{:?}", call(stream, &request));
            let is_denied = response.contains("permission denied");
            assert_eq!(is_denied, !allowed.contains(role), "{role} {request:?}: {response}");
        }
    }

    let hello = Hello {
        cluster_id: "coracle".to_owned(),
        node: NodeId(2),
        core: CoreId(0),
        cores: 2,
        shards: 2,
        instance: 1,
        identity: None,
        starts: Default::default(),
        protocol: VERSION,
    };
    let admin = [
        "status",
        "members",
        "shards",
        "reconfigure",
        "transfer",
        "drain",
        "snapshot",
        "settings",
        "set",
        "add_member",
        "remove_member",
        "overview",
        "trace",
        "balancer",
        "catalog",
        "verify",
        "undrain",
        "summary",
        "replicas",
        "backup",
        "versions",
        "exclude",
    ];
    let is_answered = |address, role, request: &[u8]| {
        let mut stream = dial(&site, address, role);
        drop(stream.write_all(request).and_then(|()| stream.flush()));
        BufReader::new(stream).fill_buf().is_ok_and(|reply| !reply.is_empty())
    };
    for role in ROLES.chars() {
        for push in [OutBuf::push_hello, OutBuf::push_introduction, OutBuf::push_snapshot_hello] {
            let (mut out, mut pieces) = (OutBuf::new(), Vec::new());
            push(&mut out, &hello).unwrap();
            out.take(&mut pieces);
            assert_eq!(is_answered(site.peer_address(1), role, &pieces.concat()), role == 'o');
        }
        for name in admin {
            // Without its arguments, a request has no effect.
            let line = format!("{}\n", json!({"protocol": 1, "request": {name: 0}}));
            assert_eq!(
                is_answered(site.admin_address(1), role, line.as_bytes()),
                role == 'o',
                "{role} {name}"
            );
        }
    }
}

#[test]
fn a_client_works_within_its_rights_and_is_told_of_their_limits() {
    let (site, _node) = start();
    let denied = |error: &dyn ToString, why| assert_has(error.to_string(), why);
    let [plain, reader, manager, limited, limited_manager, misspelt] =
        APPS.map(|it| client(&site, it.0));
    let foreign = shop::open(&manager, "us/1", "memory").id();
    for name in ["eu/1", "eu/2", "eu/3"] {
        shop::open(&limited_manager, name, "disk");
        assert_eq!(shop::open(&limited, name, "disk").read(&false).wait(), Ok(2));
    }
    shop::open(&manager, "uk/1", "memory");
    let names = limited.list_shards().wait().unwrap().into_iter().map(|it| it.name);
    assert!(names.eq(["eu/1", "eu/2", "eu/3", "uk/1"]));

    let shop = reader.shard::<Shop>("us/1").wait().unwrap();
    assert_eq!(shop.read(&false).wait(), Ok(1));
    assert_eq!(
        shop.follow(Start::First).wait().unwrap().blocking().next().unwrap().unwrap().number,
        1
    );
    let error = shop.write(&order("eve", 1, "tea")).wait().unwrap_err();
    assert!(matches!(error, coracle::Error::NotApplied(_)) && !error.is_retryable(), "{error:?}");
    denied(&error, "may only read");
    denied(&shop.trim(2).wait().unwrap_err(), "may only read");
    denied(&plain.create::<Shop>("new", "disk").wait().unwrap_err(), "may not create");
    denied(&plain.delete_shard("us/1").wait().unwrap_err(), "may not create or delete");
    denied(&limited_manager.create::<Shop>("us/2", "disk").wait().unwrap_err(), "eu/");
    denied(&limited.shard::<Shop>("us/1").wait().unwrap_err(), "eu/");
    let by_id = limited.shard::<Shop>(foreign).wait().and_then(|it| it.read(&false).wait());
    denied(&by_id.unwrap_err(), "eu/");
    denied(&misspelt.list_shards().wait().unwrap_err(), "unknown right \"coracle:readonly\"");
    assert!(matches!(plain.backup(site.path("copy")).wait(), Err(BackupError::Denied(_))));

    let doomed = limited.shard::<Shop>("eu/1").wait().unwrap();
    assert_eq!(limited_manager.delete_shard("eu/1").wait(), Ok(true));
    denied(&doomed.read(&false).wait().unwrap_err(), "deleted");
}

#[test]
fn settings_that_would_give_applications_all_rights_are_refused() {
    let (site, node) = start();
    drop(node);
    let error =
        shop::try_start(&site, &site.data_dir(1), &settings(&site, "ca.crt")).err().unwrap();
    assert_has(error.to_string(), "separate authority");
    let open = settings(&site, "apps.crt") + "\npeers = 'prefer'";
    assert_has(
        shop::try_start(&site, &site.data_dir(1), &open).err().unwrap().to_string(),
        "require",
    );
}
