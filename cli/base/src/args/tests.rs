//! Tests which arguments the parser accepts and rejects.

use coracle_client::{NodeId, ShardId};

use super::*;

#[test]
fn parser_definition_is_valid() {
    Cli::command().debug_assert();
}

#[test]
fn help_lists_every_command_once() {
    let mut listed: Vec<&str> = GROUPS.iter().flat_map(|(_, names)| *names).copied().collect();
    let mut built = Cli::command();
    built.build();
    let mut commands: Vec<String> =
        built.get_subcommands().map(|command| command.get_name().to_owned()).collect();
    listed.sort_unstable();
    commands.sort();
    assert_eq!(listed, commands);
}

#[test]
fn durations_need_a_unit() {
    assert_eq!(parse_duration("250ms"), Ok(Duration::from_millis(250)));
    assert_eq!(parse_duration("7d"), Ok(Duration::from_secs(7 * 86_400)));
    for wrong in ["", "5", "s", "-1s", "18446744073709551615d", "1M"] {
        assert!(parse_duration(wrong).is_err(), "{wrong}");
    }
}

#[test]
fn nodes_shards_and_rules() {
    assert_eq!(parse_node("n3"), Ok(NodeId(3)));
    assert_eq!(parse_node("3"), Ok(NodeId(3)));
    assert!(parse_node("n0").is_err() && parse_node("nx").is_err());
    assert_eq!(parse_shard("0"), Ok(ShardId(0)));
    assert!(parse_shard("n1").is_err());
    assert_eq!(parse_entity("delimiter:/"), Ok(EntityRule::Delimiter(b'/')));
    assert_eq!(parse_entity("delimiter::"), Ok(EntityRule::Delimiter(b':')));
    assert_eq!(parse_entity("delimiter:0x00"), Ok(EntityRule::Delimiter(0)));
    assert_eq!(parse_entity("prefix:8"), Ok(EntityRule::Prefix(8)));
    assert!(parse_entity("delimiter:").is_err() && parse_entity("first").is_err());
}

#[test]
fn increments_are_parsed() {
    let parse = |args: &[&str]| Cli::try_parse_from([&["coracle"], args].concat());
    let command = |args: &[&str]| parse(args).expect("valid arguments").command;
    assert!(matches!(command(&["version"]), Command::Version));
    let by = |args: &[&str]| match command(args) {
        Command::Increment(increment) => increment.by,
        other => panic!("{other:?}"),
    };
    assert_eq!(by(&["increment", "a"]), 1);
    assert_eq!(by(&["increment", "a", "-5"]), -5);
    for wrong in ["1.5", "x", "9223372036854775808"] {
        let error = parse(&["increment", "a", wrong]).expect_err("not an integer").to_string();
        assert!(error.contains("write 5 or -5"), "{error}");
    }
    assert!(parse(&["get"]).is_err(), "get requires a key");
}

fn parse_line(line: &str) -> Result<Cli, clap::Error> {
    Cli::try_parse_from(["coracle"].into_iter().chain(line.split(' ')))
}

#[test]
fn incomplete_or_conflicting_index_and_expiry_flags_are_rejected() {
    for (right, wrong) in [
        ("index create a $.b key[0] --match */c", "index create a"),
        ("index query a b --gt c --lte d", "index query a --gt c --gte d"),
        ("index query a --left-out --limit 1", "index query a b --left-out"),
        ("append a/ b --counter a/c", "append a/ b"),
        ("put a b --expires-at 2030-01-01", "put a b --expires-at 2030-01-01 --ttl 1s"),
        ("touch a --expires-at 2030-01-01", "touch a --expires-at 2030-01-01 --no-ttl"),
        ("increment a --expires-at 1900000000000", "increment a --expires-at 1900000000"),
    ] {
        assert!(parse_line(right).is_ok(), "{right}");
        assert!(parse_line(wrong).is_err(), "{wrong}");
    }
}

#[test]
fn the_ring_need_not_be_named() {
    for (line, name) in [("ring set --regions a", None), ("ring set us --regions a", Some("us"))] {
        let Command::Ring(Ring::Set { ring, .. }) = parse_line(line).unwrap().command else {
            panic!()
        };
        assert_eq!(ring.as_deref(), name, "{line}");
    }
}

#[test]
fn a_new_ring_needs_regions() {
    assert!(parse_line("ring create us --regions iad --shards 2").is_ok());
    assert!(parse_line("ring create us --read-replicas iad=1").is_err());
}

#[test]
fn queues_and_subscriptions_take_a_keyspace_anywhere() {
    for line in ["queue -k a ls", "queue push q x -k a", "subscription create s -k a"] {
        let keyspace = match parse_line(line).unwrap().command {
            Command::Feed(Feed::Queue { ring, .. } | Feed::Subscription { ring, .. }) => {
                ring.keyspace
            }
            other => panic!("{other:?}"),
        };
        assert_eq!(keyspace.as_deref(), Some("a"), "{line}");
    }
}

#[test]
fn voters_belong_to_a_layout_only_with_regions() {
    use coracle_client::admin::Layout;
    for (line, expected) in [
        ("init --voters 1", (Layout::default(), 1)),
        ("init --voters 3 --regions a,b,c", (Layout::new(["a", "b", "c"]).voters(3), 0)),
    ] {
        let Command::Init(init) = parse_line(line).unwrap().command else { panic!() };
        assert_eq!(init.layout.for_init(), expected, "{line}");
    }
}

#[test]
fn roles_are_split_at_commas() {
    use coracle_client::admin::access::Role;
    let cli = parse_line("access revoke read,write * --from cert:a").unwrap();
    let Command::Access(Access::Revoke { scope, from, .. }) = cli.command else { panic!() };
    assert_eq!(scope.roles, [Role::Read, Role::Write]);
    assert_eq!((scope.keyspace.as_str(), from.as_str()), ("*", "cert:a"));
}

#[test]
fn incomplete_or_conflicting_security_commands_are_rejected() {
    for (right, wrong) in [
        ("access grant read a --to b", "access grant reed a --to b"),
        ("access grant read a --to b --prefix=c", "access grant read a --to b --prefix="),
        ("access mode", "access mode unknown"),
        ("access audit a --reads --writes", "access audit a"),
        ("access audit a --off", "access audit a --off --reads"),
        ("access token new a --days 1", "access token new a --days 0"),
        ("access token new a --no-end", "access token new a --no-end --days 1"),
        ("access audit a --reads --no-writes", "access audit a --reads --no-reads"),
        ("cert revoke a.pem", "cert revoke"),
        ("limit set a --ops none --bytes 1MiB", "limit set a --ops 0"),
        ("limit set a --stored none", "limit set a --stored 0"),
        ("limit set a -k b --ops 1 --to c", "limit set a -k b --stored 1GiB --to c"),
        ("erase a --prefix b", "erase a"),
        ("erase --list", "erase a --list"),
    ] {
        assert!(parse_line(right).is_ok(), "{right}");
        assert!(parse_line(wrong).is_err(), "{wrong}");
    }
}

#[test]
fn a_server_takes_its_credentials_before_or_after_the_command() {
    for line in ["server --credentials node.pem", "--credentials node.pem server"] {
        let Command::Server(server) = parse_line(line).unwrap().command else { panic!() };
        assert_eq!(server.settings.credentials, Some(PathBuf::from("node.pem")), "{line}");
    }
}

#[test]
fn incomplete_or_conflicting_backup_commands_are_rejected() {
    for (right, wrong) in [
        ("backup create a --once", "backup create a --once --every 1d"),
        ("backup create a --to b --every 1d", "backup create a --to b --every 0s"),
        ("backup create a --keep-monthly 1", "backup create a --keep-all --keep-monthly 1"),
        ("backup create a --all-keyspaces", "backup create a --all-keyspaces --without b"),
        ("backup now a --no-wait", "backup now a --every 1d"),
        ("backup show a --at latest --base 1", "backup show a --base latest"),
        ("backup verify a --all --key-file b --key-file c", "backup verify a --all --base 1"),
        ("backup export a -k b c.tsv", "backup export -k b"),
        ("backup prune a --keep 1d", "backup prune a"),
        ("backup rm a --all", "backup rm a"),
        ("backup rm a --base 1", "backup rm a --base 1 --all"),
        ("init --closed --continues a", "init --continues a"),
        ("keyspace rm a", "keyspace close"),
    ] {
        assert!(parse_line(right).is_ok(), "{right}");
        assert!(parse_line(wrong).is_err(), "{wrong}");
    }
}

#[test]
fn doctor_has_one_mode_and_credentials_for_both_uses() {
    for wrong in ["--here --wait 1s", "--here --explain a", "--explain a --wait 1s", "--wait 1"] {
        assert!(parse_line(&format!("doctor {wrong}")).is_err(), "{wrong}");
    }
    for line in ["doctor --credentials a.pem", "--credentials a.pem doctor"] {
        let Cli { global, command } = parse_line(line).unwrap();
        let Command::Doctor { settings, .. } = command else { panic!() };
        let expected = Some(PathBuf::from("a.pem"));
        assert_eq!((&global.credentials, &settings.credentials), (&expected, &expected), "{line}");
    }
}

#[test]
fn incomplete_or_conflicting_feed_commands_are_rejected() {
    let retry = format!("queue retry a {}", "0f".repeat(16));
    let retry_both = format!("{retry} --all");
    for (right, wrong) in [
        ("watch --after 1", "watch --after 0"),
        ("watch --with-snapshot", "watch --with-snapshot --after 1"),
        ("watch --with-before", "watch --with-before --keys-only"),
        ("subscription create a --keep 1h", "subscription create a --keep 1"),
        ("subscription seek a --now", "subscription seek a"),
        ("subscription seek a --after 1", "subscription seek a --after 1 --now"),
        ("queue retry a --all", "queue retry a"),
        (retry.as_str(), retry_both.as_str()),
        (retry.as_str(), "queue retry a xyz"),
    ] {
        assert!(parse_line(right).is_ok(), "{right}");
        assert!(parse_line(wrong).is_err(), "{wrong}");
    }
}
