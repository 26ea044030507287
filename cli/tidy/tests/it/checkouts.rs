//! Tests that checkouts take turns in the target directory of `./x` (`.cargo/share_builds.py`).

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use super::tree;

#[test]
fn a_checkout_waits_for_every_command_of_another() {
    let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("turns-{}", std::process::id()));
    for checkout in ["one", "two"] {
        fs::create_dir_all(dir.join(checkout).join(".cargo")).unwrap();
        fs::write(dir.join(checkout).join(".cargo/config.toml"), checkout).unwrap();
    }
    let built = || fs::read_to_string(dir.join("target/root/.cargo/config.toml")).unwrap();
    // Stands for a call of `./x`, and ends with this test at the latest.
    let command = || Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
    let take = |checkout: &str, command: &Child| {
        Command::new("python3")
            .arg(tree::root().join(".cargo/share_builds.py"))
            .args([checkout, "target", &command.id().to_string()])
            .current_dir(&dir)
            .stderr(Stdio::piped())
            .spawn()
            .unwrap()
    };
    let (mut demo, mut poll, mut other) = (command(), command(), command());

    assert!(take("one", &demo).wait().unwrap().success());
    let mut waiting = take("two", &other);
    let mut said = BufReader::new(waiting.stderr.take().unwrap()).lines();
    let mut expect_wait_for = |command: &Child| {
        let line = said.next().expect("the second checkout waits").unwrap();
        assert!(line.contains(&format!("`cat` (process {})", command.id())), "{line}");
        assert_eq!(built(), "one");
    };
    expect_wait_for(&demo);
    // The checkout that waits does not hold up the one whose turn it is.
    assert!(take("one", &poll).wait().unwrap().success());
    demo.kill().unwrap();
    expect_wait_for(&poll);
    poll.kill().unwrap();
    assert!(waiting.wait().unwrap().success());
    assert_eq!(built(), "two");

    for command in [&mut demo, &mut poll, &mut other] {
        command.wait().unwrap();
    }
    fs::remove_dir_all(&dir).unwrap();
}
