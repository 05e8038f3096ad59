//! Tests of ACL rules and files. `tools/tests/operations` compares permissions with a real Redis
//! and covers logins.
#![allow(clippy::unwrap_used)]

use proptest::prelude::*;

use super::*;
use crate::commands::AclError;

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
fn rules_about_commands_of_redis_are_kept_and_change_no_permission() {
    let allowed =
        |user: &User| Vec::from_iter(Operation::all().map(|one| user.commands.allows(one)));
    for name in ["debug", "client|pause", "xgroup|create", "debug|sleep", "json.set", "@json"] {
        for (base, sign) in [("+@all", '-'), ("-@all", '+')] {
            let rules = format!("{base} {sign}{name}");
            let user = ann(&rules.to_uppercase()).unwrap();
            assert_eq!(user.to_string(), format!("user ann off {rules}"));
            assert_eq!(allowed(&user), allowed(&ann(base).unwrap()), "{rules}");
        }
    }
    assert_eq!(ann("+select|0"), ann("+select"));
}

#[test]
fn the_only_foreign_name_that_coracle_has_gained_is_acl_log() {
    let gained = Operation::all().map(Operation::name).filter(|name| foreign::contains(name));
    assert_eq!(Vec::from_iter(gained), ["acl|log"]);
}

#[test]
fn a_misspelt_denial_is_refused() {
    for (rule, advice) in [
        ("-flushal", "did you mean 'flushall'?"),
        ("-config|sett", "did you mean 'config|set'?"),
        ("-@dangerus", "did you mean '@dangerous'?"),
        ("-dangerous", "did you mean '@dangerous'?"),
        ("-shutdwon", "did you mean 'shutdown'?"),
        ("-config.set", "did you mean 'config|set'?"),
        ("-debug,-flushall", "correct or remove"),
        ("-json.set,-flushall", "correct or remove"),
        ("-debug|x\t+@all", "correct or remove"),
        ("-flushall|async", "first argument"),
    ] {
        let message = ann(rule).unwrap_err().to_string();
        assert!(message.contains(advice), "{rule}: {message}");
    }
}

#[test]
fn a_line_means_the_same_however_it_was_saved() {
    let expected = ann("on").unwrap().with([">a b", "~it's\"", "+@all", "-debug"]).unwrap();
    let hash = &expected.password_hashes[0];
    for file in [
        format!("user ann on #{hash} ~it's\" resetchannels &* +@all -debug\n"),
        format!("user ann on sanitize-payload #{hash} ~it's\" alldbs +@all -debug"),
        format!("user ann on #{hash} ~it's\" db=0,1 +@all -debug"),
        format!(" 1) \"user ann on #{hash} ~it's\\\" +@all -debug\"\n10) \"user bob off\""),
        format!("# Apps\r\rUSER\tann\tON #{} ~it's\" +@ALL -Debug\r", hash.to_uppercase()),
        r#"user "ann" on ">a b" '~it\'s"' +@all "-debug""#.to_owned(),
    ] {
        let table = Table::configured(Some(&file), None).unwrap();
        assert_eq!(table.get(b"ann").unwrap().to_string(), expected.to_string(), "{file}");
    }
    let table = Table::configured(Some("user ann on >\"pw\""), None).unwrap();
    assert!(table.get(b"ann").unwrap().accepts(b"\"pw\""), "as in an ACL file of Redis");
}

#[test]
fn an_error_in_a_file_names_the_line_and_the_cause_but_no_password() {
    for (line, cause) in [
        ("user ann on \">s3cret", "must end with the same quote"),
        ("user ann on >\"my s3cret\"", "quote the whole rule"),
        ("user ann on \">s3cret\\xff\"", "not UTF-8"),
        ("user ann on >my -s3cret", "rule 3: Unknown command"),
        ("user ann on s3cret", "a password begins with >"),
        ("requirepass s3cret", "expected `user"),
        ("user ann >s3cret (~a +get)", "selectors"),
        ("user ann >s3cret db=1,10", "database 0"),
        ("user ann >s3cret resetdbs", "database 0"),
        ("user default on >s3cret", "requirepass is also set"),
    ] {
        let file = format!("# Apps\r\n\r\n{line}\r\nuser bob");
        let message = Table::configured(Some(&file), Some(&"pw".to_owned().into())).unwrap_err();
        assert!(message.starts_with("line 3: ") && message.contains(cause), "{message}");
        assert!(!message.contains("s3cret"), "{message}");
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
    fn a_file_is_refused_with_a_line_or_yields_valid_lines(
        file in r#"((1\) )?"?user ([aü"'\\ \t\u{a0}>~]|on|\\x41){0,12}\r?\n?){0,3}"#,
    ) {
        match Table::configured(Some(&file), None) {
            Ok(table) => prop_assert_eq!(Table::decode(table.encode().unwrap().as_bytes()), Ok(table)),
            Err(message) => prop_assert!(message.starts_with("line "), "{}", message),
        }
    }

    #[test]
    fn a_stored_user_comes_back_with_the_same_rights(
        rules in prop::collection::vec(
            r"on|off|nopass|reset|resetkeys|[<>][ab ]|(%R|%W)?~(\*|a|.?)|[+-](@all|@read|@fast|@admin|get|client|client\|list|debug|@json|select\|[01]|json\.[a ]{1,3})",
            0..24,
        ),
    ) {
        let mut table = Table::default();
        rules.iter().for_each(|rule| drop(table.set(b"ann", [rule], 7)));
        prop_assert_eq!(Table::decode(table.encode().unwrap().as_bytes()).unwrap(), table);
    }
}
