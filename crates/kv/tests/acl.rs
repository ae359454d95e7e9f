//! Users and their permissions.

use ::bytes::Bytes;
use pontoon_kv::{
    Change, Command, FeatureLevel, Outcome, Reply,
    acl::{DEFAULT_USER, Denied, User, UserChange, hash_password, hash_passwords},
    fuzz,
};

use crate::common::*;

fn change(group: &mut Group, change: UserChange) -> Outcome {
    let outcome = group.apply_one(propose(Change::Users { author: None, change }));
    let users = group.machine.users().clone();
    group.restart();
    assert_eq!(**group.machine.users(), *users, "a restart changes no user");
    outcome
}

pub(crate) fn set_user(group: &mut Group, line: &str) -> Outcome {
    let words = split(line);
    let rules = words[1..].iter().map(hash_passwords).collect();
    change(group, UserChange::Set { name: words[0].clone(), rules })
}

fn delete(group: &mut Group, names: &str) -> Outcome {
    change(group, UserChange::Delete { names: split(names) })
}

fn user(rules: &str) -> User {
    let mut user = User::new(bytes("anna"));
    split(rules).iter().for_each(|rule| user.change(rule).unwrap());
    user
}

fn error(outcome: Outcome) -> String {
    match outcome {
        Outcome::Reply(Reply::Error(error)) => error.to_string(),
        other => panic!("no error: {other:?}"),
    }
}

/// Runs a command with a user's current permissions. A refusal is returned as a reply.
fn run(group: &mut Group, name: &str, command: Command) -> Reply {
    let permitted = group.machine.users().get(name.as_bytes()).unwrap().permit(command);
    permitted.map_or_else(|denied| value(denied.to_string()), |command| group.execute(command))
}

#[test]
fn json_commands_need_category_and_key_permissions() {
    let user = user("+@json %R~r %W~w");
    for line in ["JSON.MGET r r $", "JSON.DEBUG MEMORY r", "JSON.MSET w $ 1 w $ 2"] {
        assert!(user.permit(command(line)).is_ok(), "{line}");
    }
    for line in ["GET r", "JSON.MGET r w $", "JSON.MSET w $ 1 r $ 2", "JSON.ARRPOP w", "JSON.NUMINCRBY w $ 0"]
    {
        assert!(user.permit(command(line)).is_err(), "{line}");
    }
}

#[test]
fn the_last_rule_for_a_command_wins() {
    for (rules, permitted, denied) in [
        ("+@read -get", "strlen k", "get k"),
        ("+@all -@dangerous +keys", "keys *", "flushall"),
        ("+get -@all +set", "set k v", "get k"),
        ("+@write +set -set", "append k v", "set k v"),
        ("+script -script|flush", "script load x", "script flush"),
        ("+@all -xinfo +xinfo|stream", "xinfo stream k", "xinfo groups k"),
        ("+@all -@write", "function list", "function load x"),
        ("+@all -@write", "fcall f 0", "function flush"),
        ("allcommands", "eval x 0", ""),
        ("+@slow", "keys *", "get k"),
        ("+@write", "set k v", "eval x 0"),
        ("+@write", "set k v", "script flush"),
        ("+@read", "get k", "eval_ro x 0"),
        ("+@scripting", "eval x 0", "get k"),
    ] {
        let user = user(&format!("~* &* {rules}"));
        assert!(user.permit(command(permitted)).is_ok(), "{rules}: {permitted}");
        assert!(denied.is_empty() || user.permit(command(denied)).is_err(), "{rules}: {denied}");
    }
}

#[test]
fn every_key_of_a_request_is_checked() {
    let user = user("+@all ~own:* %R~read %W~write &news:*");
    for permitted in [
        "mget own:1 own:2 read",
        "copy read write",
        "set write v",
        "sunionstore write read own:1",
        "eval x 1 own:1",
        "sort own:1 limit 0 1 store write",
        "xread streams read 0",
        "lmovem own:1 write left left",
        "georadius read 1 1 1 m store write",
        "publish news:a x",
        "bitfield read get u8 0",
        "flushall",
    ] {
        assert!(user.permit(command(permitted)).is_ok(), "{permitted}");
    }
    for denied in [
        "mget own:1 other",
        "get write",
        "copy write read",
        "set read v",
        "set write v get",
        "incr write",
        "bitfield read get u8 0 set u8 0 1",
        "eval x 1 other",
        "eval_ro x 1 other",
        "sort own:1 store other",
        "sort own:1 by other:*",
        "sort own:1 get #",
        "xread streams other 0",
        "georadius read 1 1 1 m store other",
        "lmpop 2 own:1 other left",
        "bitop and write write read",
        "zunionstore own:1 2 read other",
        "publish other x",
        "batch 2 2 get own:1 2 get other",
    ] {
        assert!(user.permit(command(denied)).is_err(), "{denied}");
    }
}

#[test]
fn the_cost_of_a_permission_check_is_bounded() {
    let patterns: String = (0..100).map(|number| format!(" ~*:{number}")).collect();
    let mut group = Group::new();
    set_user(&mut group, &format!("anna on nopass +@all{patterns}"));
    let anna = group.machine.users().get(b"anna").unwrap().clone();
    let key = format!(" {}:99", "k".repeat(60_000));
    assert!(anna.permit(command(&format!("DEL{}", key.repeat(2)))).is_ok());
    assert_eq!(anna.permit(command(&format!("DEL{}", key.repeat(20)))).err(), Some(Denied::TooLong));

    let script = format!("EVAL \"for i = 1, 20 do redis.call('get', ARGV[1]) end\" 0{key}");
    assert!(matches!(group.execute(anna.permit(command(&script)).unwrap()), Reply::Error(_)));
}

#[test]
fn a_batch_needs_its_own_permission() {
    let permit = |rules| user(rules).permit(command("BATCH 1 2 GET k"));
    assert!(permit("~* +get +batch").is_ok());
    assert!(permit("~* +get").is_err());
    assert!(permit("~* +batch").is_err());
}

#[test]
fn rules_describe_a_user_completely() {
    for (rules, expected) in [
        ("", "off resetchannels -@all"),
        ("on nopass ~* &* +@all", "on nopass ~* &* +@all"),
        ("~a %R~b %W~b %R~c &d &d", "off ~a ~b %R~c resetchannels &d -@all"),
        ("%R~* ~b %W~*", "off ~* resetchannels -@all"),
        ("+get +SET|x -get +config|get +@Read", "off resetchannels -@all +set|x -get +config|get +@read"),
        ("+@string -get -@string", "off resetchannels -@all -get -@string"),
        ("+@all +get", "off resetchannels +@all +get"),
        ("on ~a +@all reset", "off resetchannels -@all"),
        ("~a resetkeys &b resetchannels +get nocommands", "off resetchannels -@all"),
    ] {
        let made = user(rules);
        let text = made.rules().join(&b' ');
        assert_eq!(String::from_utf8(text).unwrap(), expected);
        assert_eq!(user(expected), made);
    }
}

#[test]
fn a_restart_yields_the_same_users() {
    for_seeds(0..200, |seed| {
        let (mut group, mut random) = (Group::new(), Rng::new(seed));
        for _ in 0..20 {
            change(&mut group, fuzz::user_change(&mut |bound| random.below(bound)));
            let records = group.pairs(SYSTEM);
            for (key, _) in &records {
                change(&mut group, UserChange::Set { name: key.slice(2..), rules: Vec::new() });
            }
            assert_eq!(group.pairs(SYSTEM), records, "a change without rules keeps the records");
        }
    });
}

#[test]
fn the_log_and_state_contain_hashes_but_no_passwords() {
    let has_password = |bytes: &Bytes| bytes.windows(6).any(|part| part == b"sesame");
    for rule in [">sesame", "<sesame"] {
        assert!(!has_password(&hash_passwords(&bytes(rule))), "{rule}");
    }
    let mut group = Group::new();
    assert_eq!(set_user(&mut group, "anna on >sesame ~* +@all"), Outcome::Done);
    assert!(group.machine.users().get(b"anna").unwrap().accepts(&hash_password(b"sesame")));
    assert!(!group.machine.users().get(b"anna").unwrap().accepts(&hash_password(b"Sesame")));
    let records = group.pairs(SYSTEM);
    assert!(records.iter().all(|(_, record)| !has_password(record)));
    assert_eq!(set_user(&mut group, "anna <sesame"), Outcome::Done);
    assert!(!group.machine.users().get(b"anna").unwrap().accepts(&hash_password(b"sesame")));
    assert!(error(set_user(&mut group, "anna <sesame")).contains("does not exist"));
}

#[test]
fn a_user_change_is_atomic() {
    let mut group = Group::new();
    let refusal = error(set_user(&mut group, "anna on +get (~a)"));
    assert!(refusal.contains("modifier '(~a)': selectors aren't supported"), "{refusal}");
    assert_eq!(group.machine.users().get(b"anna"), None);
    assert!(error(set_user(&mut group, &format!("anna {}", "~a".repeat(1024)))).contains("1024 bytes"));
    let many: Vec<String> = (0..256).map(|number| format!("~{number}")).collect();
    for later in ["", "resetkeys"] {
        let line = format!("anna {} {later}", many.join(" "));
        assert!(error(set_user(&mut group, &line)).contains("256 rules"));
    }
    assert!(error(set_user(&mut group, "\"an na\" on")).contains("can't contain spaces"));
    assert!(error(set_user(&mut group, &"a".repeat(129))).contains("128 bytes"));
}

#[test]
fn a_cluster_has_at_most_1000_users() {
    let mut group = Group::new();
    let set = |name: u32| UserChange::Set { name: name.to_string().into(), rules: Vec::new() };
    for name in 1..1000 {
        let proposal = propose(Change::Users { author: None, change: set(name) });
        assert_eq!(group.apply_one(proposal), Outcome::Done);
    }
    assert_eq!(error(change(&mut group, set(1000))), "ERR not executed: the limit is 1000 users");
}

#[test]
fn at_least_one_user_can_always_manage_users() {
    let mut group = Group::new();
    for line in ["default off", "default resetpass", "default -@admin", "default -acl"] {
        assert!(error(set_user(&mut group, line)).contains("no user able to manage users"), "{line}");
    }
    assert_eq!(set_user(&mut group, "root on >sesame +acl"), Outcome::Done);
    assert_eq!(set_user(&mut group, "default off"), Outcome::Done);
    assert!(error(delete(&mut group, "root")).contains("no user able to manage users"));
    assert!(error(delete(&mut group, "default")).contains("cannot be removed"));
    assert_eq!(set_user(&mut group, "default on"), Outcome::Done);
    assert_eq!(delete(&mut group, "root nobody"), integer(1));
    assert_eq!(delete(&mut group, &"a".repeat(70_000)), integer(0));
}

#[test]
fn a_user_who_lost_the_permission_cannot_change_users() {
    let mut group = Group::new();
    set_user(&mut group, "boss on >sesame +@admin");
    let boss = group.machine.users().get(b"boss").unwrap().id();
    let request = |group: &mut Group, change| {
        let change = Change::Users { author: Some(boss.clone().into()), change };
        group.apply_one(propose(change))
    };
    let backdoor =
        |name: &str| UserChange::Set { name: bytes(name), rules: vec![bytes("on"), bytes("+@all")] };
    assert_eq!(request(&mut group, backdoor("first")), Outcome::Done);
    set_user(&mut group, "boss -acl|setuser");
    assert!(error(request(&mut group, backdoor("second"))).starts_with("NOPERM"));
    assert_eq!(request(&mut group, UserChange::Delete { names: vec![bytes("first")] }), integer(1));
    delete(&mut group, "boss");
    set_user(&mut group, "boss on >another +@admin");
    assert!(error(request(&mut group, backdoor("third"))).starts_with("NOPERM"), "another boss");
    assert!(group.machine.users().get(b"second").or(group.machine.users().get(b"third")).is_none());
}

#[test]
fn a_recreated_user_is_distinct_from_the_deleted_one() {
    let mut group = Group::new();
    let created = |group: &Group| group.machine.users().get(b"anna").unwrap().created();
    set_user(&mut group, "anna on");
    let first = created(&group);
    set_user(&mut group, "anna reset +get");
    assert_eq!(created(&group), first);
    delete(&mut group, "anna");
    set_user(&mut group, "anna on");
    assert!(created(&group) > first);
}

#[test]
fn the_first_password_never_overrides_a_later_change() {
    let mut group = Group::new();
    let create = |group: &mut Group, rules: &str| {
        change(group, UserChange::Create { name: DEFAULT_USER.into(), rules: split(rules) })
    };
    let accepts_first = |group: &Group, password: &str| {
        let users = group.machine.users().with_first_password(password);
        users.default_user().accepts(&hash_password(password.as_bytes()))
    };
    assert!(!group.machine.users().has_default_record());
    assert!(accepts_first(&group, &"x".repeat(1024)));
    assert_eq!(create(&mut group, "on resetpass >first"), Outcome::Done);
    assert!(group.machine.users().has_default_record());
    assert_eq!(create(&mut group, "on resetpass >second"), Outcome::Done);
    assert!(!accepts_first(&group, "third"));
    assert!(group.machine.users().default_user().accepts(&hash_password(b"first")));
}

#[test]
fn a_script_has_the_permissions_of_its_caller() {
    let mut group = Group::new();
    set_user(&mut group, "anna on nopass ~a +eval +get +set +publish");
    let text = |line: &str| command(&format!("EVAL \"return redis.pcall({line})\" 0"));
    let denied = |what: &str| format!("ERR ACL failure in script: {what}");
    let cannot_run =
        |name: &str| denied(&format!("User anna has no permissions to run the '{name}' command"));
    assert_eq!(run(&mut group, "anna", text("'set', 'a', 'x'")), Reply::Ok);
    for (line, error) in [
        ("'get', 'b'", denied("No permissions to access a key")),
        ("'del', 'a'", cannot_run("del")),
        ("'publish', 'c', 'x'", denied("No permissions to access a channel")),
        ("'select', '3'", cannot_run("select")),
    ] {
        assert_eq!(run(&mut group, "anna", text(line)), Reply::Error(error.into()), "{line}");
    }
    assert_eq!(run(&mut group, "default", text("'get', 'b'")), Reply::Nil);
    let check = command("EVAL \"return {redis.acl_check_cmd('get','a'), redis.acl_check_cmd('get','b')}\" 0");
    assert_eq!(run(&mut group, "anna", check), Reply::Array(vec![Reply::Integer(1), Reply::Nil]));
}

#[test]
fn a_script_uses_the_permissions_as_of_its_log_entry() {
    let mut group = Group::new();
    set_user(&mut group, "anna on nopass ~* +@all -flushall");
    let session = group.open();
    let permit = |group: &Group, line: &str| {
        group.machine.users().get(b"anna").unwrap().permit(command(line)).unwrap()
    };
    let late = permit(&group, "BATCH 1 3 EVAL \"return redis.pcall('set', 'a', 'x')\" 0");
    let read = permit(&group, "EVAL_RO \"return redis.pcall('get', 'a')\" 0");
    set_user(&mut group, "anna -set -get");
    let refused = |name: &str| {
        let text =
            format!("ERR ACL failure in script: User anna has no permissions to run the '{name}' command");
        Reply::Error(text.into())
    };
    let outcome = group.once(session, 1, 1, late.clone());
    assert_eq!(outcome, Outcome::Reply(Reply::Array(vec![refused("set")])));
    assert_eq!(group.machine.read(&read).unwrap(), refused("get"));
    delete(&mut group, "anna");
    let outcome = group.once(session, 2, 1, late.clone());
    assert_eq!(outcome, Outcome::Reply(Reply::Array(vec![refused("set")])));
    set_user(&mut group, "anna on nopass ~* +@all");
    let outcome = group.once(session, 3, 1, late);
    assert_eq!(outcome, Outcome::Reply(Reply::Array(vec![refused("set")])), "another user has that name");
}

#[test]
fn requests_of_the_unrestricted_user_pass_through_unchanged() {
    let group = Group::new();
    let script: Command = command("EVAL x 0");
    assert_eq!(group.machine.users().default_user().permit(script.clone()), Ok(script));
    let names: Vec<&Bytes> = group.machine.users().iter().map(|user| user.name()).collect();
    assert_eq!(names, ["default"]);
}

#[test]
fn an_audit_record_has_the_user_and_log_entry_of_its_command() {
    let mut group = Group::new();
    set_user(&mut group, "anna on nopass ~* &* +@all");
    let anna = group.machine.users().get(b"anna").unwrap().clone();
    assert_eq!(anna.permit(command("SET k v")), Ok(command("SET k v")), "other writes get no longer");
    let session = group.open();
    group.once(session, 1, 1, anna.permit(command("FLUSHALL")).unwrap());
    let [audit] = group.machine.audits() else { panic!("{:?}", group.machine.audits()) };
    assert_eq!((&audit.user[..], audit.entry), (&b"anna"[..], group.machine.applied().index));
}

#[test]
fn database_rules_are_syntax_errors_at_the_first_level() {
    let mut group = Group::at_level(pontoon_kv::FeatureLevel::FIRST);
    for rule in ["db=1", "DB=99", "alldbs", "resetdbs"] {
        assert!(error(set_user(&mut group, &format!("anna {rule}"))).ends_with("Syntax error"), "{rule}");
    }
}

#[test]
fn a_restriction_to_databases_is_stored_and_locks_nobody_out() {
    let mut group = Group::new();
    set_user(&mut group, "anna on nopass ~* &* +@all db=15,1");
    assert_eq!(group.machine.users().get(b"anna").unwrap().database_rule().unwrap(), "db=1,15");
    assert!(error(set_user(&mut group, "default db=0")).contains("no user able to manage users"));
}

#[test]
fn a_script_checks_keys_behind_maxcount_from_level_2_on() {
    for (level, error) in
        [(1, "ERR syntax error"), (2, "ERR ACL failure in script: No permissions to access a key")]
    {
        let mut group = Group::at_level(pontoon_kv::FeatureLevel(level));
        set_user(&mut group, "anna on nopass ~a +@all");
        let script = command("EVAL \"return redis.pcall(unpack(ARGV))\" 0 XREAD MAXCOUNT 1 STREAMS b 0");
        assert_eq!(run(&mut group, "anna", script), Reply::Error(error.into()));
    }
}

#[test]
fn an_empty_category_needs_level_4_but_a_missing_command_does_not() {
    let mut frozen = Group::at_level(FeatureLevel(3));
    assert_eq!(set_user(&mut frozen, "anna -replicaof -client|pause"), Outcome::Done);
    let unknown = error(set_user(&mut frozen, "anna -@nope"));
    assert_eq!(error(set_user(&mut frozen, "anna -@array")), unknown.replace("nope", "array"));
    assert_eq!(set_user(&mut Group::new(), "anna -@array"), Outcome::Done);
}
