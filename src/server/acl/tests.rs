//! Tests of ACL rules and files. `tools/tests/operations` compares permissions with a real Redis
//! and covers logins.
#![allow(clippy::unwrap_used)]

use proptest::prelude::*;

use super::*;
use crate::server::commands::AclError;

fn ann(rules: &str) -> Result<User, AclError> {
    User::new(b"ann", 1)?.with(rules.split(' '))
}

#[test]
fn a_login_needs_a_user_that_is_on_and_one_of_its_passwords() {
    // The SHA-256 of "abc", from FIPS 180.
    let hashed = "on #ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
    for rules in ["on >abc", "on >x >abc", "on nopass", hashed] {
        assert!(ann(rules).unwrap().accepts(b"abc"), "{rules}");
    }
    for rules in [
        "on",
        ">abc",
        "on >abc off",
        "on >ABC",
        "on >abc <abc",
        "on nopass >x",
        "on nopass resetpass",
        "on >abc reset on",
    ] {
        assert!(!ann(rules).unwrap().accepts(b"abc"), "{rules}");
    }
}

#[test]
fn bad_rules_and_names_are_refused() {
    for rule in [
        "+", "+nosuch", "+@nosuch", "+get|x", "%~a", "%X~a", "~a\nb", "#12", "<unknown", "(+get)",
        "+ü",
    ] {
        assert!(
            matches!(ann(&format!("on {rule}")), Err(AclError::Rule { number: 2, .. })),
            "{rule}"
        );
    }
    assert!(ann("~* ~a").is_err(), "it would look like a restriction");
    assert_eq!(ann(&"~a ".repeat(10_000)), Err(AclError::UserTooLarge));
    for name in ["", "a b", "a\nb", "a\u{a0}b"] {
        assert_eq!(User::new(name.as_bytes(), 1), Err(AclError::Name));
    }
}

#[test]
fn files_are_read_as_people_and_redis_write_them() {
    let file = "# Apps\r\n\r\n  user\tann on nopass sanitize-payload ~a:* resetchannels &* -@all +@READ \r\n";
    assert_eq!(
        Table::configured(Some(file), None).unwrap().lines(),
        ["user ann on nopass ~a:* -@all +@read", "user default off -@all"]
    );
    for (file, cause) in [
        ("\nann on", "line 2: expected `user"),
        ("user a\nuser a", "a line already"),
        ("user a # note", "a comment needs"),
        ("user default on", "keep one"),
    ] {
        assert!(
            Table::configured(Some(file), Some(&"pw".to_owned().into()))
                .unwrap_err()
                .contains(cause),
            "{cause}"
        );
    }
}

#[test]
fn stored_users_are_bounded() {
    let mut table = Table::default();
    (b'0'..b'z')
        .for_each(|name| table.set(&[name], [format!("~{}", "k".repeat(10_000))], 1).unwrap());
    assert_eq!(table.encode(), Err(AclError::TooManyUsers));
}

proptest! {
    #[test]
    fn a_stored_user_comes_back_with_the_same_rights(
        rules in prop::collection::vec(
            r"on|off|nopass|reset|resetkeys|[<>][ab ]|(%R|%W)?~(\*|a|.?)|[+-](@all|@read|@fast|@admin|get|client|client\|list)",
            0..24,
        ),
    ) {
        let mut table = Table::default();
        rules.iter().for_each(|rule| drop(table.set(b"ann", [rule], 7)));
        prop_assert_eq!(Table::decode(table.encode().unwrap().as_bytes()).unwrap(), table);
    }
}
