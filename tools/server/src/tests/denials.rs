//! Tests of `ACL LOG`.

use std::time::Duration;

use super::world::{START_MS, TestClient, World, command, pipeline, view};
use crate::acl::{Directory, Table};
use crate::limits::ACL_LOG_ENTRIES_MAX;
use crate::state::NodeHandles;

/// Returns the handles of a node on which `default` may do everything and `ann` very little.
pub(super) fn with_ann() -> NodeHandles {
    let file = "user default on nopass ~* +@all\nuser ann on >pw ~own +get +@transaction";
    let directory = Directory::fixed(Table::configured(Some(file), None).unwrap());
    NodeHandles { directory, ..NodeHandles::default() }
}

fn world_with_two_clients() -> (World, TestClient, TestClient) {
    let mut world = World::in_node(view(1, 1), with_ann());
    let (root, ann) = (world.connect(), world.connect());
    assert_eq!(world.ask(&ann, &command("AUTH ann pw")), "+OK\r\n");
    (world, root, ann)
}

/// Returns the ID, count, reason, context, object and user of each entry in a reply.
fn entries(reply: &str) -> Vec<String> {
    let summary = |entry: &str| {
        let lines = Vec::from_iter(entry.lines().filter(|line| !line.starts_with('$')));
        let value = |name| lines[lines.iter().position(|line| *line == name).unwrap() + 1];
        ["entry-id", "count", "reason", "context", "object", "username"].map(value).join(" ")
    };
    reply.split("*20\r\n").skip(1).map(summary).collect()
}

#[test]
fn denials_are_listed_merged_and_counted() {
    let (mut world, root, ann) = world_with_two_clients();
    let lines = [
        "GET other",
        "GET own",
        "CONFIG SET requirepass s3cret",
        "AUTH ann s3cret",
        "HELLO 3 AUTH s3cret ann",
        "GET other",
        "MULTI",
        "GET other",
        "EXEC",
    ];
    world.ask(&ann, &pipeline(&lines));
    world.ask(&root, &command("ACL DRYRUN ann GET third"));
    let reply = world.ask(&root, &command("ACL LOG"));
    assert!(!reply.contains("s3cret"), "{reply}");
    assert_eq!(
        entries(&reply),
        [
            ":4 :1 key multi other ann",
            ":0 :2 key toplevel other ann",
            ":3 :1 auth toplevel HELLO (unknown user)",
            ":2 :1 auth toplevel AUTH ann",
            ":1 :1 command toplevel config|set ann",
        ]
    );
    for (line, counts) in [("ACL LOG RESET", [2, 1, 3]), ("CONFIG RESETSTAT", [0; 3])] {
        assert_eq!(world.ask(&root, &command(line)), "+OK\r\n");
        let info = world.ask(&root, &command("INFO stats"));
        for (name, count) in ["auth", "cmd", "key"].iter().zip(counts) {
            assert!(info.contains(&format!("acl_access_denied_{name}:{count}\r")), "{info}");
        }
    }

    world.ask(&ann, &command("ACL LOG"));
    world.advance(Duration::from_secs(61));
    world.ask(&ann, &command("ACL LOG"));
    assert_eq!(
        entries(&world.ask(&root, &command("ACL LOG"))),
        [":6 :1 command toplevel acl|log ann", ":5 :1 command toplevel acl|log ann"]
    );
}

#[test]
fn an_entry_has_the_format_of_redis() {
    let (mut world, root, ann) = world_with_two_clients();
    for pause_ms in [2000, 1500] {
        world.ask(&ann, &command("GET k"));
        world.advance(Duration::from_millis(pause_ms));
    }
    for (hello, head, age) in [("HELLO 2", "*20", "$3 1.5"), ("HELLO 3", "%10", ",1.5")] {
        world.ask(&root, &command(hello));
        let reply = world.ask(&root, &command("ACL LOG"));
        let mut lines = Vec::from_iter(reply.lines());
        let at = lines.iter().position(|line| line.starts_with("id=2 addr=test:1 ")).unwrap();
        assert!(lines[at].contains(" cmd=get user=ann "), "{reply}");
        assert_eq!(lines[at - 1], format!("${}", lines[at].len()));
        lines.drain(at - 1..=at);
        let expected = format!(
            "*1 {head} $5 count :2 $6 reason $3 key $7 context $8 toplevel $6 object $1 k \
             $8 username $3 ann $11 age-seconds {age} $11 client-info $8 entry-id :0 \
             $17 timestamp-created :{START_MS} $22 timestamp-last-updated :{}",
            START_MS + 2000
        );
        assert_eq!(lines.join(" "), expected);
    }
}

#[test]
fn the_log_is_bounded_and_takes_a_count() {
    let (mut world, root, ann) = world_with_two_clients();
    for number in 0..2 * ACL_LOG_ENTRIES_MAX {
        world.ask(&ann, &command(&format!("GET {number}{}", "k".repeat(10_000))));
    }
    for (line, expected) in [
        ("ACL LOG", "*10\r"),
        ("ACL LOG 3", "*3\r"),
        ("ACL LOG 1000", "*128\r"),
        ("ACL LOG -1", "*0\r"),
        ("ACL LOG x", "-ERR value is not an integer"),
        ("ACL LOG RESET 1", "-ERR wrong number"),
        ("acl log reset", "+OK"),
        ("ACL LOG", "*0\r"),
    ] {
        let reply = world.ask(&root, &command(line));
        assert!(reply.starts_with(expected), "{line}: {reply}");
        assert!(reply.len() < ACL_LOG_ENTRIES_MAX * 1024, "{line}: {} bytes", reply.len());
    }
}
